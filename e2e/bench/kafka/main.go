// Command pyramid-bench-go runs the workloads of `pyramid bench` against Kafka, and against the HTTP
// API of a pusher. Its flags, records and JSON reports are those of the Rust program in ../load.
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

const usage = `usage:
  pyramid-bench-go kafka|kafka-synced BROKER[,BROKER...] append|push|delete [FLAGS]
  pyramid-bench-go http URL append [FLAGS]

Each Kafka workload creates a topic with a replica on every broker. "delete" deletes all topics.
URL is that of the records of an existing stream.`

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
		return nil, errors.New(usage)
	}
	system, address, workload := args[0], args[1], args[2]
	var shape shape
	flags := flag.NewFlagSet(workload, flag.ExitOnError)
	flags.IntVar(&shape.producers, "producers", 1, "concurrent producers, each with its own connection")
	flags.IntVar(&shape.records, "records", 1, "records per append")
	flags.IntVar(&shape.recordBytes, "record-bytes", 1024, "size of a record")
	flags.IntVar(&shape.seconds, "seconds", 3, "duration of the load; with 0, each producer appends once")
	flags.IntVar(&shape.rate, "rate", 1000, "records per second of push")
	inFlight := flags.Int("in-flight", 1, "appends in flight per producer; must be 1")
	partitions := flags.Int("partitions", 1, "partitions of the topic; each producer of append keeps to one")
	flags.Parse(args[3:])
	if *inFlight != 1 {
		return nil, errors.New("--in-flight must be 1")
	}
	if system == "http" && workload == "append" {
		return measureAppends(shape, httpProducers(address, shape))
	}
	if system != "kafka" && system != "kafka-synced" {
		return nil, errors.New(usage)
	}
	cluster := kafka{brokers: strings.Split(address, ","), isSynced: system == "kafka-synced"}
	switch workload {
	case "append":
		return cluster.measureAppends(shape, *partitions)
	case "push":
		return cluster.measurePushes(shape)
	case "delete":
		return report{}, cluster.deleteTopics()
	}
	return nil, errors.New(usage)
}
