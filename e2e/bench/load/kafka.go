package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	// The client must not split an append. 1,000 records of 1 KiB fit the default limit of a broker.
	batchBytesMax = 2 << 20
	// Each stream is a partition of this topic.
	topic = "bench"
	// This is zstd.SpeedFastest, which corresponds to Pyramid's level 1.
	zstdLevel = 1
)

// kafka is the addresses of the brokers.
type kafka []string

func runKafka(k kafka, isSynced bool, workload string, shape shape) (report, error) {
	client, err := k.connect()
	if err != nil {
		return nil, err
	}
	admin := kadm.NewClient(client)
	if workload == "create" {
		return report{}, k.createTopic(admin, shape.streams)
	}
	if err := setSynced(admin, isSynced); err != nil {
		return nil, fmt.Errorf("set flush.messages: %w", err)
	}
	switch workload {
	case "append":
		return k.measureAppends(shape)
	case "push":
		return k.measurePushes(shape)
	}
	return nil, errUsage
}

// connect keeps the defaults of acks=all and idempotence. It compresses with zstd, and does not linger.
func (k kafka) connect(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(options,
		kgo.SeedBrokers(k...),
		kgo.DialTLSConfig(&tls.Config{}),
		kgo.MetadataMinAge(retryInterval),
		kgo.DefaultProduceTopic(topic),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.ZstdCompression().WithLevel(zstdLevel)),
		kgo.ProducerBatchMaxBytes(batchBytesMax),
		kgo.ProducerLinger(0))...)
}

// createTopic puts a replica of each partition on every broker, and waits until all leaders respond.
func (k kafka) createTopic(admin *kadm.Client, partitions int) error {
	configs := map[string]*string{"min.insync.replicas": new(strconv.Itoa(len(k)/2 + 1))}
	err := retry(func() error {
		_, err := admin.CreateTopic(background, int32(partitions), int16(len(k)), configs, topic)
		return err
	})
	if err != nil {
		return fmt.Errorf("create a topic: %w", err)
	}
	return retry(func() error {
		offsets, err := admin.ListEndOffsets(background, topic)
		if err == nil && len(offsets[topic]) != partitions {
			return fmt.Errorf("only %d partitions exist", len(offsets[topic]))
		}
		return errors.Join(err, offsets.Error())
	})
}

// setSynced chooses whether the brokers sync each batch, or leave that to the kernel.
func setSynced(admin *kadm.Client, isSynced bool) error {
	config := kadm.AlterConfig{Op: kadm.DeleteConfig, Name: "flush.messages"}
	if isSynced {
		config.Op, config.Value = kadm.SetConfig, new("1")
	}
	responses, err := admin.AlterTopicConfigs(background, []kadm.AlterConfig{config}, topic)
	if err != nil {
		return err
	}
	return responses[0].Err
}

func (k kafka) measureAppends(shape shape) (report, error) {
	appends := distinctAppends(shape)
	return measureAppends(shape, func() (producer, error) {
		if shape.records == 1 {
			// A flush visits every partition, which would slow down such a small append.
			client, err := k.connect()
			return func(stream, number int) error {
				record := kgo.Record{Partition: int32(stream), Value: appends[number%len(appends)][0]}
				return client.ProduceSync(background, &record).FirstErr()
			}, err
		}
		// Manual flushing makes each append exactly one batch.
		client, err := k.connect(kgo.ManualFlushing())
		records := make([]kgo.Record, shape.records)
		return func(stream, number int) error {
			acknowledged, now := kgo.AbortingFirstErrPromise(client), time.Now()
			for at, value := range appends[number%len(appends)] {
				records[at] = kgo.Record{Partition: int32(stream), Value: value, Timestamp: now}
				client.Produce(background, &records[at], acknowledged.Promise())
			}
			if err := client.Flush(background); err != nil {
				return err
			}
			return acknowledged.Err()
		}, err
	})
}

func (k kafka) measurePushes(shape shape) (report, error) {
	producer, err := k.connect()
	if err != nil {
		return nil, err
	}
	// The first record opens the connections, and is not measured.
	record := value(shape.recordBytes)
	first, err := producer.ProduceSync(background, kgo.SliceRecord(record)).First()
	if err != nil {
		return nil, err
	}
	// A consumer without a group is the fastest, because it commits no offsets.
	consumer, err := k.connect(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(first.Offset)}}))
	if err != nil {
		return nil, err
	}
	if err := consumer.PollFetches(background).Err(); err != nil {
		return nil, err
	}
	send := func(done func(error)) {
		producer.Produce(background, kgo.SliceRecord(record), func(_ *kgo.Record, err error) { done(err) })
	}
	return measurePushes(shape, send, func(ctx context.Context) (int, error) {
		fetches := consumer.PollFetches(ctx)
		return fetches.NumRecords(), fetches.Err()
	})
}
