// Appends the lines of standard input to a stream, each exactly once.
//
// After a failure, rerun it with the same input. It resumes at the first unwritten line.
//
// It connects to a pusher, or directly to the replicas of a Writer, where it follows the leader.
package main

import (
	"bufio"
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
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
	writer       *replicas
	stream, name string
	id           uint64
	instance     uint32
	written      uint64
}

// takeOver fetches the number of written records and fences any appends still in flight.
func (p *producer) takeOver() error {
	request := &pb.InitProducerRequest{Stream: p.stream, Name: p.name}
	if p.id != 0 {
		request.ResumeId = &p.id
	}
	for {
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		var trailer metadata.MD
		response, err := p.writer.client.InitProducer(ctx, request, grpc.Trailer(&trailer))
		cancel()
		if err == nil && response.NextSequence < p.written {
			return errors.New("a recovery of the Writer has lost the last lines; rerun this program")
		}
		if err == nil {
			p.id = response.Id
			p.instance = response.Instance
			p.written = response.NextSequence
			return nil
		}
		if err := p.writer.prepareRetry(refusalOf(err, trailer)); err != nil {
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
			Producer: &pb.Producer{Id: p.id, Instance: p.instance, Sequence: p.written},
		})
		if refusal == nil {
			p.written = end
			p.writer.failures = 0
		} else if err := p.writer.prepareRetry(refusal); err != nil {
			return err
		} else if err := p.takeOver(); err != nil {
			return err
		}
	}
	return nil
}

// try sends one append in a new session. It returns nil on success, which includes a duplicate.
func (p *producer) try(request *pb.AppendRequest) *pb.Refusal {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	session, err := p.writer.client.Append(ctx)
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
	return &pb.Refusal{Reason: pb.Reason_UNAVAILABLE, Retry: true, Message: err.Error()}
}

func run(stream, name string, addresses []string, directory string) error {
	writer := &replicas{addresses: addresses, directory: directory}
	if err := writer.connect(addresses[0]); err != nil {
		return err
	}
	p := &producer{writer: writer, stream: stream, name: name}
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
	address := flag.String("address", "127.0.0.1:7410", "address of the pusher, or of all replicas, separated by commas")
	directory := flag.String("tls", "", "certificate directory, required for the Writer")
	flag.Parse()
	if flag.NArg() != 1 || *name == "" {
		log.Fatal("usage: produce -producer NAME [-address HOST:PORT,...] [-tls DIRECTORY] STREAM < FILE")
	}
	if err := run(flag.Arg(0), *name, strings.Split(*address, ","), *directory); err != nil {
		log.Fatal(err)
	}
}
