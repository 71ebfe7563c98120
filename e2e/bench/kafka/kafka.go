package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	// A new cluster refuses to create a topic until all its brokers have registered.
	clusterTimeout = 60 * time.Second
	retryInterval  = 50 * time.Millisecond
	// The client must not split an append. 1,000 records of 1 KiB fit the default limit of a broker.
	batchBytesMax = 2 << 20
)

var background = context.Background()

type kafka struct {
	brokers  []string
	isSynced bool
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

func (k kafka) measureAppends(shape shape, partitions int) (report, error) {
	topic, err := k.createTopic(partitions)
	if err != nil {
		return nil, err
	}
	appends := distinctAppends(shape)
	return measureAppends(shape, func(index int) (producer, error) {
		// Manual flushing makes each append exactly one batch.
		client, err := k.connect(kgo.ManualFlushing())
		records := make([]kgo.Record, shape.records)
		return func(number int) error {
			acknowledged, now := kgo.AbortingFirstErrPromise(client), time.Now()
			for at, value := range appends[number%len(appends)] {
				records[at] = kgo.Record{Topic: topic, Partition: int32(index % partitions), Value: value, Timestamp: now}
				client.Produce(background, &records[at], acknowledged.Promise())
			}
			if err := client.Flush(background); err != nil {
				return err
			}
			return acknowledged.Err()
		}, err
	})
}

// measurePushes appends at a steady rate. Latency is measured from the time at which a record was due.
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

	// The goroutine in sleepUntil occupies one of Go's processors.
	runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + 1)
	count, begin := shape.rate*shape.seconds, time.Now()
	due := func(number int) time.Time {
		return begin.Add(time.Duration(number) * time.Second / time.Duration(shape.rate))
	}
	ctx, fail := context.WithCancelCause(background)
	defer fail(nil)
	acknowledged := make([]time.Duration, count)
	go func() {
		for number := range count {
			sleepUntil(due(number))
			producer.Produce(background, kgo.SliceRecord(record), func(_ *kgo.Record, err error) {
				acknowledged[number] = time.Since(due(number))
				if err != nil {
					fail(err)
				}
			})
		}
	}()
	var pushed []time.Duration
	for len(pushed) < count {
		fetches, now := consumer.PollFetches(ctx), time.Now()
		if err := fetches.Err(); err != nil {
			fail(err)
			return nil, context.Cause(ctx)
		}
		for range fetches.NumRecords() {
			pushed = append(pushed, now.Sub(due(len(pushed))))
		}
	}
	if err := producer.Flush(ctx); err != nil {
		return nil, err
	}
	return report{"acknowledged_ms": latency(acknowledged), "pushed_ms": latency(pushed)}, nil
}

// sleepUntil uses a system call, because Go's timers can be a millisecond late.
func sleepUntil(due time.Time) {
	for wait := time.Until(due); wait > 0; wait = time.Until(due) {
		syscall.Nanosleep(new(syscall.NsecToTimespec(wait.Nanoseconds())), nil)
	}
}

func retry(attempt func() error) error {
	deadline := time.Now().Add(clusterTimeout)
	for {
		if err := attempt(); err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(retryInterval)
	}
}
