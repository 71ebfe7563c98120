package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

const (
	// With the default of 5 s, a slow machine would fail the run instead of lowering its figure.
	requestTimeout = time.Minute
	// A cluster without a leader does not answer, so the creation of a stream is retried sooner.
	attemptTimeout = 5 * time.Second
)

// jetStream is a cluster in which each stream has a replica on every server.
type jetStream struct {
	servers []string
	// The index of each stream's leader in servers. Any other server would add a hop, which
	// Pyramid's clients do not have.
	leaders []int
}

// openNats makes each key a subject of its stream.
func openNats(servers []string, g *generator) (producer, error) {
	j := jetStream{servers: servers, leaders: make([]int, g.streams)}
	clients, err := j.connect()
	if err != nil {
		return nil, err
	}
	if err := j.createStreams(clients[0]); err != nil {
		return nil, err
	}
	if err := retry(func() error { return j.findLeaders(clients) }); err != nil {
		return nil, err
	}
	if g.hasConsumer {
		if err := j.consume(g); err != nil {
			return nil, err
		}
	}
	return func(load load, stream int, records []record, done func(error)) {
		client, prefix := clients[j.leaders[stream]], streamName(stream)+"."
		if load.IsAtomic {
			go func() { done(publishBatch(client, prefix, records)) }()
		} else {
			publishEach(client, prefix, records, done)
		}
	}, nil
}

func connectNats(server string) (jetstream.JetStream, error) {
	connection, err := nats.Connect("tls://"+server, nats.NoReconnect(), nats.Timeout(requestTimeout))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", server, err)
	}
	// The callers limit the records in flight.
	return jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(100_000),
		jetstream.WithPublishAsyncTimeout(requestTimeout), jetstream.WithDefaultTimeout(requestTimeout))
}

// connect opens a connection to each server.
func (j jetStream) connect() ([]jetstream.JetStream, error) {
	clients := make([]jetstream.JetStream, len(j.servers))
	return clients, concurrently(len(clients), func(index int) error {
		return retry(func() (err error) {
			clients[index], err = connectNats(j.servers[index])
			return err
		})
	})
}

func (j jetStream) findLeaders(clients []jetstream.JetStream) error {
	list, leaders := clients[0].ListStreams(background), map[string]string{}
	for info := range list.Info() {
		if info.Cluster != nil {
			leaders[info.Config.Name] = info.Cluster.Leader
		}
	}
	for stream := range j.leaders {
		j.leaders[stream] = slices.IndexFunc(clients, func(client jetstream.JetStream) bool {
			return client.Conn().ConnectedServerName() == leaders[streamName(stream)]
		})
		if j.leaders[stream] < 0 {
			return errors.Join(fmt.Errorf("stream %s has no leader", streamName(stream)), list.Err())
		}
	}
	return nil
}

func (j jetStream) createStreams(admin jetstream.JetStream) error {
	var started atomic.Int64
	return concurrently(setupConcurrency, func(int) error {
		for stream := int(started.Add(1) - 1); stream < len(j.leaders); stream = int(started.Add(1) - 1) {
			config := jetstream.StreamConfig{Name: streamName(stream), Subjects: []string{streamName(stream) + ".*"},
				Replicas: len(j.servers), AllowAtomicPublish: true}
			err := retry(func() error {
				ctx, cancel := context.WithTimeout(background, attemptTimeout)
				defer cancel()
				_, err := admin.CreateStream(ctx, config)
				return err
			})
			if err != nil {
				return fmt.Errorf("create a stream: %w", err)
			}
		}
		return nil
	})
}

// publishBatch waits only for the acknowledgement of the whole batch.
func publishBatch(client jetstream.JetStream, prefix string, records []record) error {
	messages := make([]*nats.Msg, len(records))
	for index, record := range records {
		messages[index] = &nats.Msg{Subject: prefix + string(record.key), Data: record.value}
	}
	_, err := jetstreamext.PublishMsgBatch(background, client, messages, jetstreamext.BatchFlowControl{AckFirst: false})
	return err
}

// publishEach sends all records at once, and calls done when each has its response.
func publishEach(client jetstream.JetStream, prefix string, records []record, done func(error)) {
	futures := make([]jetstream.PubAckFuture, len(records))
	for index, record := range records {
		future, err := client.PublishAsync(prefix+string(record.key), record.value)
		if err != nil {
			done(err)
			return
		}
		futures[index] = future
	}
	go func() {
		var failure error
		for _, future := range futures {
			select {
			case <-future.Ok():
			case failure = <-future.Err():
			}
		}
		done(failure)
	}()
}

// consume reads the first stream on its own connection. An ordered push consumer has flow control,
// and needs neither acknowledgements nor requests. Only the client's older API offers it.
func (j jetStream) consume(g *generator) error {
	client, err := connectNats(j.servers[j.leaders[0]])
	if err != nil {
		return err
	}
	older, err := client.Conn().JetStream(nats.MaxWait(attemptTimeout))
	if err != nil {
		return err
	}
	handle := func(message *nats.Msg) {
		_, key, _ := strings.Cut(message.Subject, ".")
		g.receive(record{[]byte(key), message.Data})
	}
	// NATS puts the consumer on any replica. A follower learns of a commit later, and adds a hop.
	return retry(func() error {
		subscription, err := older.Subscribe("", handle, nats.BindStream(streamName(0)), nats.OrderedConsumer(), nats.DeliverNew())
		if err != nil {
			return err
		}
		info, err := subscription.ConsumerInfo()
		if err == nil && info.Cluster != nil && info.Cluster.Leader == client.Conn().ConnectedServerName() {
			return nil
		}
		return errors.Join(errors.New("the consumer is not on the stream's leader"), err, subscription.Unsubscribe())
	})
}
