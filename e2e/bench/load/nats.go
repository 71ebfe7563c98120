package main

import (
	"context"
	"crypto/rand"
	"fmt"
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
)

// jetStream is a NATS server, or a cluster in which each stream has a replica on every server.
type jetStream struct {
	servers []string
	// With isAtomic, the records of an append are one atomic batch. Otherwise each is published alone.
	isAtomic bool
	admin    jetstream.JetStream
}

func runNats(servers []string, isAtomic bool, workload string, shape shape) (report, error) {
	admin, err := connectNats(servers[0])
	if err != nil {
		return nil, err
	}
	j := jetStream{servers: servers, isAtomic: isAtomic, admin: admin}
	if workload == "create" {
		return measureCreates(shape, j.createStream)
	}
	stream := "bench-" + rand.Text()
	if err := j.createStream(stream); err != nil {
		return nil, err
	}
	switch workload {
	case "append":
		return measureAppends(shape, j.producers(stream, shape))
	case "push":
		return j.measurePushes(stream, shape)
	case "read":
		return j.measureReads(stream, shape)
	}
	return nil, errUsage
}

func connectNats(server string) (jetstream.JetStream, error) {
	connection, err := nats.Connect(server, nats.NoReconnect(), nats.SyncQueueLen(consumerQueueLen))
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", server, err)
	}
	// The callers limit the records in flight, so this limit only has to fit the largest append.
	return jetstream.New(connection, jetstream.WithPublishAsyncMaxPending(100_000), jetstream.WithDefaultTimeout(requestTimeout))
}

// connectToLeader opens a connection to the leader of the stream. Any other server would add a hop,
// which Pyramid's clients do not have.
func (j jetStream) connectToLeader(stream string) (jetstream.JetStream, error) {
	if len(j.servers) == 1 {
		return connectNats(j.servers[0])
	}
	found, err := j.admin.Stream(background, stream)
	if err != nil {
		return nil, err
	}
	leader := found.CachedInfo().Cluster.Leader
	for _, server := range j.servers {
		client, err := connectNats(server)
		if err != nil || client.Conn().ConnectedServerName() == leader {
			return client, err
		}
		client.Conn().Close()
	}
	return nil, fmt.Errorf("none of the servers is the stream's leader %q", leader)
}

func (j jetStream) createStream(stream string) error {
	config := jetstream.StreamConfig{
		Name:               stream,
		Subjects:           []string{stream},
		Replicas:           len(j.servers),
		AllowAtomicPublish: j.isAtomic,
	}
	create := func(ctx context.Context) error {
		if _, err := j.admin.CreateStream(ctx, config); err != nil {
			return fmt.Errorf("create a stream: %w", err)
		}
		return nil
	}
	if len(j.servers) == 1 {
		return create(background)
	}
	return retry(func() error {
		ctx, cancel := context.WithTimeout(background, attemptTimeout)
		defer cancel()
		return create(ctx)
	})
}

// producers returns a function that creates producers, each with its own connection.
func (j jetStream) producers(stream string, shape shape) func(int) (producer, error) {
	appends, publish := distinctAppends(shape), publishEach
	if j.isAtomic {
		publish = publishBatch
	}
	return func(int) (producer, error) {
		client, err := j.connectToLeader(stream)
		return func(number int) error { return publish(client, stream, appends[number%len(appends)]) }, err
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

// consume reads from the first record, on its own connection. An ordered push consumer has flow
// control, and needs neither acknowledgements nor requests. Only the client's older API offers it.
func (j jetStream) consume(stream string) (receive consumer, disconnect func(), err error) {
	client, err := j.connectToLeader(stream)
	if err != nil {
		return nil, nil, err
	}
	older, err := client.Conn().JetStream(nats.MaxWait(requestTimeout))
	if err != nil {
		return nil, nil, err
	}
	subscription, err := older.SubscribeSync(stream, nats.BindStream(stream), nats.OrderedConsumer(), nats.DeliverAll())
	return func(ctx context.Context) (int, error) {
		_, err := subscription.NextMsgWithContext(ctx)
		return 1, err
	}, client.Conn().Close, err
}

func (j jetStream) measurePushes(stream string, shape shape) (report, error) {
	client, err := j.connectToLeader(stream)
	if err != nil {
		return nil, err
	}
	receive, disconnect, err := j.consume(stream)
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
	record := value(shape.recordBytes)
	return measurePushes(shape, func(done func(error)) {
		if future, err := client.PublishAsync(stream, record); err != nil {
			done(err)
		} else {
			pending <- func() { done(awaitAck(future)) }
		}
	}, receive)
}

func (j jetStream) measureReads(stream string, shape shape) (report, error) {
	shape.records = historyRecordsPerAppend
	send, err := j.producers(stream, shape)(0)
	if err != nil {
		return nil, err
	}
	return measureReads(shape, send, func() (consumer, func(), error) { return j.consume(stream) })
}
