package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// The client must not split an append. 1,000 records of 1 KiB fit the default limit of a broker.
const batchBytesMax = 2 << 20

type kafka struct {
	brokers  []string
	isSynced bool
}

func runKafka(brokers []string, isSynced bool, workload string, shape shape) (report, error) {
	k := kafka{brokers: brokers, isSynced: isSynced}
	switch workload {
	case "append":
		return k.measureAppends(shape)
	case "push":
		return k.measurePushes(shape)
	case "delete":
		return report{}, k.deleteTopics()
	}
	return nil, errUsage
}

// connect keeps the defaults of acks=all and idempotence. It turns off compression and lingering.
func (k kafka) connect(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(options,
		kgo.SeedBrokers(k.brokers...),
		kgo.MetadataMinAge(retryInterval),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.ProducerBatchMaxBytes(batchBytesMax),
		kgo.ProducerLinger(0))...)
}

// createTopic returns the name of a new topic that has an in-sync replica on every broker.
func (k kafka) createTopic(partitions int) (string, error) {
	client, err := k.connect()
	if err != nil {
		return "", err
	}
	defer client.Close()
	admin, replicas, topic := kadm.NewClient(client), len(k.brokers), "bench-"+rand.Text()
	configs := map[string]*string{"min.insync.replicas": new(strconv.Itoa(replicas/2 + 1))}
	if k.isSynced {
		configs["flush.messages"] = new("1")
	}
	err = retry(func() error {
		_, err := admin.CreateTopic(background, int32(partitions), int16(replicas), configs, topic)
		return err
	})
	if err != nil {
		return "", fmt.Errorf("create a topic: %w", err)
	}
	return topic, retry(func() error {
		topics, err := admin.ListTopics(background, topic)
		if err == nil && len(topics[topic].Partitions[0].ISR) != replicas {
			return fmt.Errorf("topic %s does not have %d replicas in sync", topic, replicas)
		}
		return err
	})
}

func (k kafka) deleteTopics() error {
	client, err := k.connect()
	if err != nil {
		return err
	}
	defer client.Close()
	admin := kadm.NewClient(client)
	topics, err := admin.ListTopics(background)
	if err != nil {
		return err
	}
	deleted, err := admin.DeleteTopics(background, topics.Names()...)
	if err != nil {
		return err
	}
	return deleted.Error()
}

func (k kafka) measureAppends(shape shape) (report, error) {
	topic, err := k.createTopic(shape.partitions)
	if err != nil {
		return nil, err
	}
	appends := distinctAppends(shape)
	return measureAppends(shape, func(index int) (producer, error) {
		// Manual flushing makes each append exactly one batch.
		client, err := k.connect(kgo.ManualFlushing())
		if err != nil {
			return nil, err
		}
		records := make([]kgo.Record, shape.records)
		return connected(func(number int) error {
			acknowledged, now := kgo.AbortingFirstErrPromise(client), time.Now()
			for at, value := range appends[number%len(appends)] {
				records[at] = kgo.Record{Topic: topic, Partition: int32(index % shape.partitions), Value: value, Timestamp: now}
				client.Produce(background, &records[at], acknowledged.Promise())
			}
			if err := client.Flush(background); err != nil {
				return err
			}
			return acknowledged.Err()
		})
	})
}

func (k kafka) measurePushes(shape shape) (report, error) {
	topic, err := k.createTopic(1)
	if err != nil {
		return nil, err
	}
	producer, err := k.connect(kgo.DefaultProduceTopic(topic))
	if err != nil {
		return nil, err
	}
	// A consumer without a group is the fastest, because it commits no offsets.
	consumer, err := k.connect(kgo.ConsumeTopics(topic))
	if err != nil {
		return nil, err
	}
	// The first record opens the connections, and is not measured.
	record := value(shape.recordBytes)
	if err := producer.ProduceSync(background, kgo.SliceRecord(record)).FirstErr(); err != nil {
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
