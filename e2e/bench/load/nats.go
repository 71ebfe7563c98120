package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/synadia-io/orbit.go/jetstreamext"
)

const (
	// The maximum number of records in flight on one connection.
	inFlightMax = 4096
	// Flow control allows 32 MiB in flight. The client drops the records that do not fit its queue.
	consumerQueueLen = 1 << 19
	// With the default of 5 s, a slow machine would fail the run instead of lowering its figure.
	requestTimeout = time.Minute
	// A cluster without a leader does not answer, so the creation of a stream is retried sooner.
	attemptTimeout = 5 * time.Second
	// The number of streams that are created concurrently.
	createConcurrency = 32
	// From this many records on, an append is faster as one atomic batch.
	atomicRecordsMin = 100
)

// jetStream is a NATS server, or a cluster in which each stream has a replica on every server.
type jetStream struct {
	servers []string
	// The index of each stream's leader in servers. Any other server would add a hop, which
	// Pyramid's clients do not have.
	leaders []int
}

func runNats(servers []string, workload string, shape shape) (report, error) {
	j := jetStream{servers: servers, leaders: make([]int, shape.streams)}
	clients, err := j.connect()
	if err != nil {
		return nil, err
	}
	if workload == "create" {
		return report{}, j.createStreams(clients[0])
	}
	if len(servers) > 1 {
		if err := retry(func() error { return j.findLeaders(clients) }); err != nil {
			return nil, err
		}
	}
	switch workload {
	case "append":
		return measureAppends(shape, j.producers(shape))
	case "push":
		return j.measurePushes(clients[j.leaders[0]], shape)
	case "read":
		return j.measureReads(shape)
	}
	return nil, errUsage
}

func streamName(stream int) string {
	return fmt.Sprint("bench-", stream)
}

func connectNats(server string) (jetstream.JetStream, error) {
	connection, err := nats.Connect("tls://"+server, nats.NoReconnect(), nats.Timeout(requestTimeout), nats.SyncQueueLen(consumerQueueLen))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", server, err)
	}
	// The callers limit the records in flight, so this limit only has to fit the largest append.
	return jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(100_000),
		jetstream.WithPublishAsyncTimeout(requestTimeout), jetstream.WithDefaultTimeout(requestTimeout))
}

// connect opens a connection to each server.
func (j jetStream) connect() ([]jetstream.JetStream, error) {
	clients := make([]jetstream.JetStream, len(j.servers))
	return clients, concurrently(len(clients), func(index int) (err error) {
		clients[index], err = connectNats(j.servers[index])
		return err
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
	return concurrently(createConcurrency, func(int) error {
		for stream := int(started.Add(1) - 1); stream < len(j.leaders); stream = int(started.Add(1) - 1) {
			config := jetstream.StreamConfig{Name: streamName(stream), Replicas: len(j.servers), AllowAtomicPublish: true}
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

// producers returns a function that creates producers, each with its own connections.
func (j jetStream) producers(shape shape) func() (producer, error) {
	appends, publish := distinctAppends(shape), publishEach
	if shape.records >= atomicRecordsMin {
		publish = publishBatch
	}
	return func() (producer, error) {
		clients, err := j.connect()
		return func(stream, number int) error {
			return publish(clients[j.leaders[stream]], streamName(stream), appends[number%len(appends)])
		}, err
	}
}

func publishEach(client jetstream.JetStream, stream string, records [][]byte) error {
	futures := make([]jetstream.PubAckFuture, len(records))
	for index, record := range records {
		var err error
		if futures[index], err = client.PublishAsync(stream, record); err != nil {
			return err
		}
	}
	for _, future := range futures {
		if err := awaitAck(future); err != nil {
			return err
		}
	}
	return nil
}

// publishBatch waits only for the acknowledgement of the whole batch.
func publishBatch(client jetstream.JetStream, stream string, records [][]byte) error {
	messages := make([]*nats.Msg, len(records))
	for index, record := range records {
		messages[index] = &nats.Msg{Subject: stream, Data: record}
	}
	_, err := jetstreamext.PublishMsgBatch(background, client, messages, jetstreamext.BatchFlowControl{AckFirst: false})
	return err
}

func awaitAck(future jetstream.PubAckFuture) error {
	select {
	case <-future.Ok():
		return nil
	case err := <-future.Err():
		return err
	}
}

// consume reads the first stream on its own connection. An ordered push consumer has flow control,
// and needs neither acknowledgements nor requests. Only the client's older API offers it.
func (j jetStream) consume(start nats.SubOpt) (receive consumer, disconnect func(), err error) {
	client, err := connectNats(j.servers[j.leaders[0]])
	if err != nil {
		return nil, nil, err
	}
	older, err := client.Conn().JetStream(nats.MaxWait(requestTimeout))
	if err != nil {
		return nil, nil, err
	}
	subscription, err := older.SubscribeSync(streamName(0), nats.BindStream(streamName(0)), nats.OrderedConsumer(), start)
	return func(ctx context.Context) (int, error) {
		_, err := subscription.NextMsgWithContext(ctx)
		return 1, err
	}, client.Conn().Close, err
}

func (j jetStream) measurePushes(client jetstream.JetStream, shape shape) (report, error) {
	receive, disconnect, err := j.consume(nats.DeliverNew())
	if err != nil {
		return nil, err
	}
	defer disconnect()
	// Acknowledgements arrive in order, so one goroutine waits for all of them.
	pending := make(chan func(), inFlightMax)
	go func() {
		for await := range pending {
			await()
		}
	}()
	stream, record := streamName(0), value(shape.recordBytes)
	return measurePushes(shape, func(done func(error)) {
		if future, err := client.PublishAsync(stream, record); err != nil {
			done(err)
		} else {
			pending <- func() { done(awaitAck(future)) }
		}
	}, receive)
}

func (j jetStream) measureReads(shape shape) (report, error) {
	shape.records = historyRecordsPerAppend
	send, err := j.producers(shape)()
	if err != nil {
		return nil, err
	}
	return measureReads(shape, send, func() (consumer, func(), error) { return j.consume(nats.DeliverAll()) })
}
