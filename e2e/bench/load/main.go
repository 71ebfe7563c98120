// Command pyramid-load runs the workloads of `pyramid bench` against Kafka, NATS JetStream and the
// HTTP API of a pusher. The records and the definition of latency are those of `pyramid bench`.
package main

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
)

var errUsage = errors.New(`usage:
  pyramid-load kafka|kafka-synced BROKER[,BROKER...] create|append|push [FLAGS]
  pyramid-load nats SERVER[,SERVER...] create|append|push|read [FLAGS]
  pyramid-load http URL append [FLAGS]

"create" creates the streams that the other workloads use, with a replica on every server. For Kafka,
they are the partitions of one topic. "push" uses the first stream, and "read" needs it to be empty.
Kafka and NATS are reached with TLS; SSL_CERT_FILE names their certificate.
URL is that of the records of an existing stream.`)

func main() {
	// The client shares the cores with the server, so it trades memory for CPU time.
	debug.SetGCPercent(400)
	result, err := run(os.Args[1:])
	if err == nil {
		err = json.NewEncoder(os.Stdout).Encode(result)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run(args []string) (report, error) {
	if len(args) < 3 {
		return nil, errUsage
	}
	system, address, workload := args[0], args[1], args[2]
	var shape shape
	flags := flag.NewFlagSet(workload, flag.ExitOnError)
	flags.IntVar(&shape.producers, "producers", 1, "concurrent producers, each with its own connections")
	flags.IntVar(&shape.records, "records", 1, "records per append")
	flags.IntVar(&shape.recordBytes, "record-bytes", 1024, "size of a record")
	flags.IntVar(&shape.seconds, "seconds", 3, "duration of the load; with 0, each producer appends once")
	flags.IntVar(&shape.rate, "rate", 1000, "records per second of push")
	inFlight := flags.Int("in-flight", 1, "appends in flight per producer; must be 1")
	flags.IntVar(&shape.megabytes, "megabytes", 60, "size of the history of read")
	flags.IntVar(&shape.streams, "streams", 1, "number of streams; the appends go to them in turn")
	flags.Parse(args[3:])
	if *inFlight != 1 {
		return nil, errors.New("--in-flight must be 1")
	}
	switch servers := strings.Split(address, ","); {
	case system == "kafka" || system == "kafka-synced":
		return runKafka(servers, system == "kafka-synced", workload, shape)
	case system == "nats":
		return runNats(servers, workload, shape)
	case system == "http" && workload == "append":
		return measureAppends(shape, httpProducers(address, shape))
	}
	return nil, errUsage
}
