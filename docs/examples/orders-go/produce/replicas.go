package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"

	pb "example.com/orders/pyramid/v1"
)

const (
	// The pause after each round through the replicas.
	roundDelay = 500 * time.Millisecond
	// A replica that does not complete a connection or answer a ping within this time is left.
	responseTimeout = 5 * time.Second
	// The silence after which a ping is sent. This is the minimum that gRPC allows.
	pingInterval = 10 * time.Second
)

// replicas holds the connection to one replica, and moves it to the leader. A pusher counts as a
// single replica.
type replicas struct {
	// The configured addresses, followed by those from redirects.
	addresses []string
	// The certificate directory, or "" for a pusher.
	directory  string
	connection *grpc.ClientConn
	client     pb.WriterClient
	// The position in the cycle through the addresses. Redirects do not change it, so that every
	// replica gets its turn even if the others name a dead leader.
	turn int
	// The number of failed calls since the last append.
	failures int
}

// prepareRetry selects the replica for the next attempt and waits until the attempt is due. It
// returns an error if the refusal is permanent.
func (r *replicas) prepareRetry(refusal *pb.Refusal) error {
	if !refusal.Retry {
		return fmt.Errorf("%s: %s", refusal.Reason, refusal.Message)
	}
	log.Print("retrying: ", refusal.Message)
	advised := time.Duration(refusal.RetryAfterMs) * time.Millisecond
	if refusal.Reason != pb.Reason_NOT_LEADER && refusal.Reason != pb.Reason_UNAVAILABLE {
		// The leader is busy, and no other replica can help.
		time.Sleep(max(advised, roundDelay))
		return nil
	}
	address := refusal.GetLeaderAddress()
	if address == "" {
		r.turn++
		if r.addresses[r.turn%len(r.addresses)] == r.connection.Target() {
			r.turn++ // This replica has just failed.
		}
		address = r.addresses[r.turn%len(r.addresses)]
	} else if !slices.Contains(r.addresses, address) {
		r.addresses = append(r.addresses, address)
	}
	// A round has one attempt per replica, and one more for a redirect.
	r.failures++
	if r.failures%(len(r.addresses)+1) == 0 {
		advised = max(advised, roundDelay)
	}
	time.Sleep(advised)
	return r.connect(address)
}

// connect replaces the connection. A new one uses a renewed certificate, and is not delayed by
// gRPC's reconnect backoff.
func (r *replicas) connect(address string) error {
	transport, err := certificate(r.directory)
	if err != nil {
		return err
	}
	connection, err := grpc.NewClient(address,
		grpc.WithTransportCredentials(transport),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: responseTimeout}),
		// A leader that hangs or loses power closes no connections.
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: pingInterval, Timeout: responseTimeout}))
	if err != nil {
		return err
	}
	if r.connection != nil {
		r.connection.Close()
	}
	r.connection = connection
	r.client = pb.NewWriterClient(connection)
	return nil
}

// certificate loads the client certificate. The Writer requires one, but the pusher does not.
func certificate(directory string) (credentials.TransportCredentials, error) {
	if directory == "" {
		return insecure.NewCredentials(), nil
	}
	own, err := tls.LoadX509KeyPair(filepath.Join(directory, "tls.crt"), filepath.Join(directory, "tls.key"))
	if err != nil {
		return nil, err
	}
	roots, err := os.ReadFile(filepath.Join(directory, "ca.crt"))
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(roots)
	return credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{own}, RootCAs: pool}), nil
}
