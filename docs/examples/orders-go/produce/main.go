// Appends the lines of standard input to a stream, each exactly once.
//
// After a failure, rerun it with the same input. It resumes at the first unwritten line.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "example.com/orders/pyramid/v1"
)

const (
	// An append has at most 4,096 records and 2 MiB.
	linesPerAppend = 100
	// The pusher normally responds sooner. A call that times out is retried without duplicates.
	timeout = time.Minute
)

// producer appends to one stream. The Writer tracks how many records each producer name has
// written.
type producer struct {
	writer       pb.WriterClient
	stream, name string
	id           uint64
	epoch        uint32
	written      uint64
}

// takeOver fetches the number of written records and fences any appends still in flight.
func (p *producer) takeOver() error {
	request := &pb.InitProducerRequest{Stream: p.stream, Name: p.name}
	if p.id != 0 {
		request.ResumeSequence = &p.written
	}
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		var trailer metadata.MD
		response, err := p.writer.InitProducer(ctx, request, grpc.Trailer(&trailer))
		cancel()
		if err == nil {
			p.id, p.epoch, p.written = response.Id, response.Epoch, response.NextSequence
			return nil
		}
		if err := wait(refusalOf(err, trailer)); err != nil {
			return err
		}
	}
}

// append returns once all values are written.
func (p *producer) append(values [][]byte) error {
	records := &pb.Records{}
	for _, value := range values {
		records.Records = append(records.Records, &pb.Record{Value: value})
	}
	for end := p.written + uint64(len(values)); p.written < end; {
		refusal := p.try(&pb.AppendRequest{
			Stream:   p.stream,
			Records:  records,
			Producer: &pb.Producer{Id: p.id, Epoch: p.epoch, Sequence: p.written},
		})
		if refusal == nil {
			p.written = end
		} else if err := wait(refusal); err != nil {
			return err
		} else if err := p.takeOver(); err != nil {
			return err
		}
	}
	return nil
}

// try sends one append in a new session. It returns nil on success.
func (p *producer) try(request *pb.AppendRequest) *pb.Refusal {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	session, err := p.writer.Append(ctx)
	if err != nil {
		return refusalOf(err, nil)
	}
	// If one of these fails, Recv returns the reason.
	session.Send(request)
	session.CloseSend()
	response, err := session.Recv()
	if err != nil {
		return refusalOf(err, session.Trailer())
	}
	return response.GetRefused()
}

// refusalOf returns why a call failed. An error without a refusal is a connection failure.
func refusalOf(err error, trailer metadata.MD) *pb.Refusal {
	for _, value := range trailer.Get("pyramid-refusal-bin") {
		var refusal pb.Refusal
		if proto.Unmarshal([]byte(value), &refusal) == nil {
			return &refusal
		}
	}
	return &pb.Refusal{Retry: true, Message: err.Error()}
}

// wait sleeps until the next attempt, or returns an error if the refusal is permanent.
func wait(refusal *pb.Refusal) error {
	if !refusal.Retry {
		return fmt.Errorf("%s: %s", refusal.Reason, refusal.Message)
	}
	log.Print("retrying: ", refusal.Message)
	time.Sleep(max(time.Duration(refusal.RetryAfterMs)*time.Millisecond, time.Second))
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

func run(stream, name, address, directory string) error {
	transport, err := certificate(directory)
	if err != nil {
		return err
	}
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(transport))
	if err != nil {
		return err
	}
	defer connection.Close()
	p := &producer{writer: pb.NewWriterClient(connection), stream: stream, name: name}
	if err := p.takeOver(); err != nil {
		return err
	}
	written := p.written // An earlier run wrote these lines.
	var values [][]byte
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 1<<20)
	for number := uint64(0); lines.Scan(); number++ {
		if number < written {
			continue
		}
		values = append(values, []byte(lines.Text()))
		if len(values) == linesPerAppend {
			if err := p.append(values); err != nil {
				return err
			}
			values = nil
		}
	}
	if err := lines.Err(); err != nil {
		return err
	}
	if err := p.append(values); err != nil {
		return err
	}
	fmt.Println(p.written, "lines are written")
	return nil
}

func main() {
	name := flag.String("producer", "", "producer name, unique for each input")
	address := flag.String("address", "127.0.0.1:7410", "address of the pusher or the Writer")
	directory := flag.String("tls", "", "certificate directory, required for the Writer")
	flag.Parse()
	if flag.NArg() != 1 || *name == "" {
		log.Fatal("usage: produce -producer NAME [-address HOST:PORT] [-tls DIRECTORY] STREAM < FILE")
	}
	if err := run(flag.Arg(0), *name, *address, *directory); err != nil {
		log.Fatal(err)
	}
}
