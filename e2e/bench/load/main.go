// Command pyramid-load puts the same load on Pyramid, Kafka, NATS JetStream and Debezium.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io"
	"log"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
)

var errUsage = errors.New(`usage:
  pyramid-load grpc|http PUSHER,HANDLER STREAMS
  pyramid-load kafka-synced|kafka-default|nats-synced|nats-default SERVER[,SERVER...] STREAMS
  pyramid-load outbox-grpc|outbox-http SOURCE_URL,TARGET_URL,HANDLER 1
  pyramid-load debezium-synced|debezium-tuned|debezium-default SOURCE_URL,TARGET_URL,BROKER[,BROKER...] 1

It prints {} once it is connected. It then reads loads as JSON, such as
{"producers": 64, "records": 1, "seconds": 10}, and prints a report for each.
A single stream has a consumer. It exits if that does not get every acknowledged record once.
Pyramid's streams bench-0, bench-1 and so on must exist, and a pusher must deliver to HANDLER.
Kafka and NATS are reached with TLS; SSL_CERT_FILE names their certificate.
With two URLs, an append is a transaction in one PostgreSQL, and the consumer commits to the other.`)

// This many streams are created, or get their first record, at a time.
const setupConcurrency = 32

var background = context.Background()

func main() {
	// The client shares the cores with the servers, so it trades memory for CPU time.
	debug.SetGCPercent(800)
	// The goroutine in sleepUntil occupies one of Go's processors.
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) error {
	if len(args) != 3 {
		return errUsage
	}
	streams, err := strconv.Atoi(args[2])
	if err != nil || streams < 1 {
		return errUsage
	}
	g := &generator{streams: streams, hasConsumer: streams == 1}
	if g.produce, err = open(args[0], strings.Split(args[1], ","), g); err != nil {
		return err
	}
	if err := g.prime(); err != nil {
		return err
	}
	loads := json.NewDecoder(os.Stdin)
	loads.DisallowUnknownFields()
	for report := map[string]any{}; err == nil; {
		if err := json.NewEncoder(os.Stdout).Encode(report); err != nil {
			return err
		}
		var load load
		if err = loads.Decode(&load); err == io.EOF {
			return nil
		} else if err == nil {
			report, err = g.run(load, deliveryTimeout)
		}
	}
	return err
}

func open(mode string, addresses []string, g *generator) (producer, error) {
	switch {
	case mode == "grpc" && len(addresses) == 2:
		return openGrpc(addresses[0], addresses[1], g)
	case mode == "http" && len(addresses) == 2:
		return openHTTP(addresses[0], addresses[1], g), nil
	case mode == "kafka-synced" || mode == "kafka-default":
		return openKafka(addresses, mode == "kafka-synced", g)
	case mode == "nats-synced" || mode == "nats-default":
		// Syncing is a setting of the servers.
		return openNats(addresses, g)
	case (mode == "outbox-grpc" || mode == "outbox-http") && len(addresses) == 3:
		services, err := openServices(addresses[0], addresses[1], g)
		if err != nil {
			return nil, err
		}
		return services.openOutbox(mode == "outbox-grpc", addresses[2])
	case strings.HasPrefix(mode, "debezium-") && len(addresses) >= 3:
		services, err := openServices(addresses[0], addresses[1], g)
		if err != nil {
			return nil, err
		}
		// Tuning is a setting of the connector.
		return services.openDebezium(addresses[2:], mode == "debezium-synced")
	}
	return nil, errUsage
}

func streamName(stream int) string {
	return "bench-" + strconv.Itoa(stream)
}
