package main

import (
	"bytes"
	"context"
	"hash/crc32"
	"iter"
	"log"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"
)

// The field numbers of dataplane/protocol/proto/pyramid/v1. So few of them need no generated code.
const (
	appendStream, appendRecords, appendRefused, refusalMessage = 1, 3, 2, 5
	batchRecords, recordValue, recordKey                       = 5, 1, 3
	pushBase, pushBatches, pushNext, pushCursor                = 3, 4, 5, 8
	pushAccepted, pushWrongOffset, resultPosition              = 1, 2, 1
	pushTicket, pushSQLResponse                                = 12, 5
)

// A call always has room for 256 appends in flight, so this many calls allow inFlightMax.
const callsMax = 16

// A fixed window holds the largest push, and saves the pings with which gRPC would size it.
const windowBytes = 4 << 20

// openGrpc pipelines all appends in one call, unless a load asks for more calls.
func openGrpc(pusher, handler string, g *generator) (producer, error) {
	if err := serveGrpc(handler, memoryHandler(g)); err != nil {
		return nil, err
	}
	client, err := grpc.NewClient(pusher, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithStaticStreamWindowSize(windowBytes), grpc.WithStaticConnWindowSize(windowBytes))
	if err != nil {
		return nil, err
	}
	var calls [callsMax]func() *appendCall
	for index := range calls {
		calls[index] = sync.OnceValue(func() *appendCall { return openAppendCall(client) })
	}
	return func(load load, stream int, records []record, done func(error)) {
		var scratch [recordBytes + 64]byte
		batch := make(message, 0, len(records)*len(scratch))
		for _, r := range records {
			batch = batch.with(batchRecords, message(scratch[:0]).with(recordValue, r.value).with(recordKey, r.key))
		}
		// A key always takes the same call, so that its records stay in order.
		call := calls[int(crc32.ChecksumIEEE(records[0].key))%max(load.Calls, 1)]()
		call.send(message{}.with(appendStream, []byte(streamName(stream))).with(appendRecords, batch), done)
	}, nil
}

// appendCall is one call of Local.Append. The pusher retries what it can, so a refusal is fatal.
type appendCall struct {
	stream  grpc.ClientStream
	sending sync.Mutex
	pending chan func(error)
}

func openAppendCall(client *grpc.ClientConn) *appendCall {
	stream, err := client.NewStream(background, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
		"/pyramid.v1.Local/Append", grpc.ForceCodec(codec{}))
	if err != nil {
		log.Fatal("append: ", err)
	}
	call := &appendCall{stream: stream, pending: make(chan func(error), inFlightMax)}
	go func() {
		for {
			var response message
			if err := stream.RecvMsg(&response); err != nil {
				log.Fatal("append: ", err)
			}
			if refusal := response.field(appendRefused); refusal != nil {
				log.Fatalf("append: %s", refusal.field(refusalMessage))
			}
			(<-call.pending)(nil)
		}
	}()
	return call
}

func (call *appendCall) send(request message, done func(error)) {
	call.sending.Lock()
	defer call.sending.Unlock()
	call.pending <- done
	// RecvMsg reports why a call has failed.
	_ = call.stream.SendMsg(request)
}

// memoryHandler follows docs/reference/push-protocol.md without shards, with its positions in memory.
func memoryHandler(g *generator) func(push message) (message, error) {
	var mutex sync.Mutex
	positions := map[string]message{}
	return func(push message) (message, error) {
		mutex.Lock()
		defer mutex.Unlock()
		cursor := string(push.field(pushCursor))
		if stored := positions[cursor]; !bytes.Equal(stored, push.field(pushBase)) {
			return message{}.with(pushWrongOffset, message{}.with(resultPosition, stored)), nil
		}
		for r := range pushedRecords(push) {
			g.receive(r)
		}
		positions[cursor] = push.field(pushNext)
		return message{}.with(pushAccepted, message{}.with(resultPosition, positions[cursor])), nil
	}
}

func pushedRecords(push message) iter.Seq[record] {
	return func(yield func(record) bool) {
		for batch := range push.fields(pushBatches) {
			for r := range batch.fields(batchRecords) {
				if !yield(record{r.field(recordKey), r.field(recordValue)}) {
					return
				}
			}
		}
	}
}

func serveGrpc(address string, handlePush func(push message) (message, error)) error {
	handle := func(_ any, _ context.Context, decode func(any) error, _ grpc.UnaryServerInterceptor) (any, error) {
		var push message
		if err := decode(&push); err != nil {
			return nil, err
		}
		return handlePush(push)
	}
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	server := grpc.NewServer(grpc.ForceServerCodec(codec{}), grpc.NumStreamWorkers(1),
		grpc.StaticStreamWindowSize(windowBytes), grpc.StaticConnWindowSize(windowBytes))
	server.RegisterService(&grpc.ServiceDesc{ServiceName: "pyramid.v1.Consumer",
		Methods: []grpc.MethodDesc{{MethodName: "Push", Handler: handle}}}, nil)
	go func() { log.Fatal(server.Serve(listener)) }()
	return nil
}

// message is an encoded protobuf message, or the bytes of a field. An unset one is nil.
type message []byte

func (m message) with(number protowire.Number, value []byte) message {
	if value == nil {
		return m
	}
	return protowire.AppendBytes(protowire.AppendTag(m, number, protowire.BytesType), value)
}

func (m message) fields(wanted protowire.Number) iter.Seq[message] {
	return func(yield func(message) bool) {
		for rest := m; len(rest) > 0; {
			number, _, length := protowire.ConsumeField(rest)
			if length < 0 {
				log.Fatal("decode a message: ", protowire.ParseError(length))
			}
			if number == wanted {
				if value, _ := protowire.ConsumeBytes(rest[protowire.SizeTag(number):]); !yield(value) {
					return
				}
			}
			rest = rest[length:]
		}
	}
}

func (m message) field(number protowire.Number) message {
	for value := range m.fields(number) {
		return value
	}
	return nil
}

// codec passes messages through.
type codec struct{}

func (codec) Name() string { return "proto" }

func (codec) Marshal(value any) ([]byte, error) { return value.(message), nil }

func (codec) Unmarshal(data []byte, value any) error {
	*value.(*message) = data
	return nil
}
