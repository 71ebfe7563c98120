// Drives franz-go or sarama, as its argument says. clients.py describes the commands.
package main

import (
	"context"
	"encoding/json"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

type command struct {
	Name, Address, Topic, Compression string
	Acks                              *int
	Large, Idempotent                 bool
	StopOnLoss                        bool `json:"stop_on_loss"`
	Messages                          []struct {
		Key, Value []byte
		Time       int64
		Headers    []kgo.RecordHeader
	}
}

var (
	ctx      = context.Background()
	producer *kgo.Client
	codecs   = map[string]kgo.CompressionCodec{
		"gzip": kgo.GzipCompression(), "snappy": kgo.SnappyCompression(),
		"lz4": kgo.Lz4Compression(), "zstd": kgo.ZstdCompression(),
	}
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (c command) client(options ...kgo.Opt) *kgo.Client {
	if c.Compression != "" {
		options = append(options, kgo.ProducerBatchCompression(codecs[c.Compression]))
	}
	if c.Acks != nil && *c.Acks >= 0 {
		acks := []kgo.Acks{kgo.NoAck(), kgo.LeaderAck()}[*c.Acks]
		options = append(options, kgo.RequiredAcks(acks), kgo.DisableIdempotentWrite())
	}
	if c.Large {
		options = append(options, kgo.ManualFlushing())
	}
	if c.StopOnLoss {
		options = append(options, kgo.StopProducerOnDataLossDetected())
	}
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(c.Address))...))
}

func (c command) send() ([]int64, error) {
	offsets := make([]int64, len(c.Messages))
	var failure error
	for index, it := range c.Messages {
		record := &kgo.Record{Topic: c.Topic, Key: it.Key, Value: it.Value, Timestamp: time.UnixMilli(it.Time), Headers: it.Headers}
		producer.Produce(ctx, record, func(record *kgo.Record, err error) {
			offsets[index] = record.Offset
			if failure == nil {
				failure = err
			}
		})
	}
	if err := producer.Flush(ctx); err != nil {
		return nil, err
	}
	return offsets, failure
}

func (c command) runFranzGo() (offsets []int64, err error) {
	var client *kgo.Client
	switch c.Name {
	case "open":
		producer = c.client()
	case "send":
		return c.send()
	case "close":
		producer.Close()
	case "subscribe":
		client = c.client(kgo.ConsumeTopics(c.Topic), kgo.ConsumerGroup("group"))
		err = client.PollFetches(ctx).Err()
	case "assign":
		client = c.client(kgo.ConsumeTopics(c.Topic))
		err = client.PollFetches(ctx).Err()
	case "transact":
		client = c.client(kgo.TransactionalID("transaction"))
		err = client.BeginTransaction()
	case "create":
		client = c.client()
		_, err = kadm.NewClient(client).CreateTopic(ctx, 1, 1, nil, c.Topic)
	case "delete":
		client = c.client()
		_, err = kadm.NewClient(client).DeleteTopic(ctx, c.Topic)
	case "versions":
		err = c.checkVersions()
	}
	if client != nil {
		client.Close()
	}
	return nil, err
}

func main() {
	run := map[string]func(command) ([]int64, error){"franz-go": command.runFranzGo, "sarama": command.runSarama}[os.Args[1]]
	for input := json.NewDecoder(os.Stdin); input.More(); {
		var next command
		if err := input.Decode(&next); err != nil {
			panic(err)
		}
		offsets, err := run(next)
		response := map[string]any{"offsets": offsets}
		if err != nil {
			response["error"] = err.Error()
		}
		json.NewEncoder(os.Stdout).Encode(response)
	}
}
