package main

import (
	"time"

	"github.com/IBM/sarama"
)

var saramaProducer sarama.AsyncProducer

func (c command) saramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	if c.Compression != "" {
		if err := config.Producer.Compression.UnmarshalText([]byte(c.Compression)); err != nil {
			panic(err)
		}
	}
	if c.Acks != nil {
		config.Producer.RequiredAcks = sarama.RequiredAcks(*c.Acks)
	}
	if c.Idempotent || c.Name == "transact" {
		config.Producer.Idempotent = true
		config.Producer.RequiredAcks = sarama.WaitForAll
		config.Net.MaxOpenRequests = 1
	}
	if c.Idempotent {
		// The default retries end within a second, and thus before a failover.
		config.Producer.Retry.Max = 1000
		config.Metadata.Retry.Max = 1000
	}
	if c.Large {
		config.Producer.Flush.Messages = 10_000
		config.Producer.Flush.Frequency = time.Minute
	}
	return config
}

// encoder keeps null apart from empty.
func encoder(data []byte) sarama.Encoder {
	if data == nil {
		return nil
	}
	return sarama.ByteEncoder(data)
}

func (c command) sendWithSarama() (offsets []int64, err error) {
	go func() {
		for index, it := range c.Messages {
			message := &sarama.ProducerMessage{
				Topic: c.Topic, Key: encoder(it.Key), Value: encoder(it.Value), Timestamp: time.UnixMilli(it.Time), Metadata: index,
			}
			for _, header := range it.Headers {
				message.Headers = append(message.Headers, sarama.RecordHeader{Key: []byte(header.Key), Value: header.Value})
			}
			saramaProducer.Input() <- message
		}
	}()
	offsets = make([]int64, len(c.Messages))
	for range c.Messages {
		select {
		case message := <-saramaProducer.Successes():
			offsets[message.Metadata.(int)] = message.Offset
		case failure := <-saramaProducer.Errors():
			if err == nil {
				err = failure.Err
			}
		}
	}
	return offsets, err
}

func (c command) runSarama() (offsets []int64, err error) {
	addresses, config := []string{c.Address}, c.saramaConfig()
	switch c.Name {
	case "open":
		saramaProducer, err = sarama.NewAsyncProducer(addresses, config)
		return nil, err
	case "send":
		return c.sendWithSarama()
	case "close":
		return nil, saramaProducer.Close()
	case "transact":
		config.Producer.Transaction.ID = "transaction"
		_, err = sarama.NewAsyncProducer(addresses, config)
		return nil, err
	}
	client, err := sarama.NewClient(addresses, config)
	if err != nil {
		return nil, err
	}
	defer client.Close()
	switch c.Name {
	case "subscribe":
		// No session starts, so no handler is needed.
		err = must(sarama.NewConsumerGroupFromClient("group", client)).Consume(ctx, []string{c.Topic}, nil)
	case "assign":
		_, err = must(sarama.NewConsumerFromClient(client)).ConsumePartition(c.Topic, 0, sarama.OffsetOldest)
	case "create":
		detail := &sarama.TopicDetail{NumPartitions: 1, ReplicationFactor: 1}
		err = must(sarama.NewClusterAdminFromClient(client)).CreateTopic(c.Topic, detail, false)
	case "delete":
		err = must(sarama.NewClusterAdminFromClient(client)).DeleteTopic(c.Topic)
	}
	return nil, err
}
