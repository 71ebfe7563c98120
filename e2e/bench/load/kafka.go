package main

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// kafkaSetting is a setting of the producer. A synced broker syncs each batch on its own, so its rate follows
// the size of the batches.
type kafkaSetting struct {
	// How long the client waits for more records.
	LingerMs int `json:"linger_ms"`
	// The largest batch, in megabytes. 0 keeps the default of 1 MB.
	BatchMegabytes int `json:"batch_megabytes"`
}

const kafkaBatchMegabytesMax = 4

// A client's setting is fixed, so there is a client for each setting that peers.py tries.
var kafkaSettings = []kafkaSetting{{0, 0}, {1, 0}, {5, 0}, {5, kafkaBatchMegabytesMax}}

func (s kafkaSetting) options() []kgo.Opt {
	options := []kgo.Opt{kgo.ProducerLinger(time.Duration(s.LingerMs) * time.Millisecond)}
	if s.BatchMegabytes > 0 {
		options = append(options, kgo.ProducerBatchMaxBytes(int32(s.BatchMegabytes*1e6)))
	}
	return options
}

// kafka is the addresses of the brokers.
type kafka []string

// openKafka uses one topic, with a partition for each stream.
func openKafka(k kafka, isSynced bool, g *generator) (producer, error) {
	topic := fmt.Sprint("bench-", g.streams)
	clients := map[kafkaSetting]*kgo.Client{}
	for _, setting := range kafkaSettings {
		client, err := k.connect(setting.options()...)
		if err != nil {
			return nil, err
		}
		clients[setting] = client
	}
	if err := k.prepareTopic(kadm.NewClient(clients[kafkaSetting{}]), topic, g.streams, isSynced); err != nil {
		return nil, err
	}
	if g.hasConsumer {
		consumer, err := k.connect(kgo.ConsumeTopics(topic), kgo.ConsumerGroup(fmt.Sprint("bench-", os.Getpid())),
			kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd()))
		if err != nil {
			return nil, err
		}
		go func() {
			for {
				fetches := consumer.PollFetches(background)
				if err := fetches.Err(); err != nil {
					log.Print("fetch: ", err)
				}
				fetches.EachRecord(func(r *kgo.Record) { g.receive(record{r.Key, r.Value}) })
			}
		}()
	}
	return func(load load, stream int, records []record, done func(error)) {
		client, pending := clients[load.kafkaSetting], len(records)
		if client == nil {
			log.Fatalf("no client has the setting %+v; add it to kafkaSettings", load.kafkaSetting)
		}
		// The client calls promises one at a time.
		var failure error
		promise := func(_ *kgo.Record, err error) {
			failure = errors.Join(failure, err)
			if pending--; pending == 0 {
				done(failure)
			}
		}
		for _, r := range records {
			client.Produce(background, &kgo.Record{Topic: topic, Partition: int32(stream), Key: r.key, Value: r.value}, promise)
		}
	}, nil
}

// connect keeps the client's defaults of acks=all, idempotence and Snappy.
func (k kafka) connect(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(options,
		kgo.SeedBrokers(k...),
		kgo.DialTLSConfig(&tls.Config{}),
		kgo.MetadataMinAge(10*retryInterval),
		kgo.RecordPartitioner(kgo.ManualPartitioner()))...)
}

func (k kafka) prepareTopic(admin *kadm.Client, topic string, partitions int, isSynced bool) error {
	if err := k.createTopic(admin, topic, partitions); err != nil {
		return err
	}
	if err := retry(func() error { return setSynced(admin, topic, isSynced) }); err != nil {
		return fmt.Errorf("set flush.messages: %w", err)
	}
	return nil
}

// createTopic puts a replica of each partition on every broker, and waits until all leaders respond.
func (k kafka) createTopic(admin *kadm.Client, topic string, partitions int) error {
	configs := map[string]*string{
		"min.insync.replicas": new(strconv.Itoa(len(k)/2 + 1)),
		"max.message.bytes":   new(strconv.Itoa(kafkaBatchMegabytesMax * 1e6)),
	}
	err := retry(func() error {
		_, err := admin.CreateTopic(background, int32(partitions), int16(len(k)), configs, topic)
		if errors.Is(err, kerr.TopicAlreadyExists) {
			return nil
		}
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
func setSynced(admin *kadm.Client, topic string, isSynced bool) error {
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
