package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"reflect"

	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// checkVersions sends every version of every advertised call, encoded by franz-go. The versions must
// end with those of Kafka 2.8.
func (c command) checkVersions() error {
	connection := must(net.Dial("tcp", c.Address))
	defer connection.Close()
	advertised := kmsg.NewPtrApiVersionsResponse()
	if err := advertised.ReadFrom(must(exchange(connection, kmsg.NewPtrApiVersionsRequest()))); err != nil {
		return err
	}
	for _, call := range advertised.ApiKeys {
		name := kmsg.NameForKey(call.ApiKey)
		if kmsg.Key(call.ApiKey) == kmsg.Produce {
			call.MinVersion = 3 // The older ones are advertised only for librdkafka's sake.
		}
		for version := call.MinVersion; version <= call.MaxVersion; version++ {
			if err := checkVersion(connection, kmsg.Key(call.ApiKey), version, c.Topic); err != nil {
				return fmt.Errorf("%s %d: %w", name, version, err)
			}
		}
		if newest, _ := kversion.V2_8_0().LookupMaxKeyVersion(call.ApiKey); call.MaxVersion != newest {
			return fmt.Errorf("%s ends at version %d instead of %d", name, call.MaxVersion, newest)
		}
	}
	return nil
}

func checkVersion(connection net.Conn, key kmsg.Key, version int16, topic string) error {
	request := key.Request()
	fill(reflect.ValueOf(request).Elem(), topic)
	request.SetVersion(version)
	if produce, ok := request.(*kmsg.ProduceRequest); ok {
		produce.Acks = -1
	}
	body, err := exchange(connection, request)
	if err != nil {
		return err
	}
	response := request.ResponseKind()
	if err := response.ReadFrom(body); err != nil {
		return err
	}
	if encoded := response.AppendTo(nil); !bytes.Equal(encoded, body) {
		return fmt.Errorf("the response %x should be %x", body, encoded)
	}
	hasTopics := key != kmsg.ApiVersions && key != kmsg.FindCoordinator && key != kmsg.InitProducerID
	if hasTopics && !bytes.Contains(body, []byte(topic)) {
		return fmt.Errorf("the response %x lacks the last topic", body)
	}
	return nil
}

// fill gives each array two elements, and each structure a tagged field. Only the last elements have
// the name, so the port finds it only if it has read everything before it correctly.
func fill(value reflect.Value, name string) {
	if tags, ok := value.Addr().Interface().(*kmsg.Tags); ok {
		tags.Set(300, []byte("unknown"))
		return
	}
	switch value.Kind() {
	case reflect.String:
		value.SetString(name)
	case reflect.Pointer:
		value.Set(reflect.New(value.Type().Elem()))
		fill(value.Elem(), name)
	case reflect.Slice:
		value.Set(reflect.MakeSlice(value.Type(), 2, 2))
		fill(value.Index(0), "missing")
		fill(value.Index(1), name)
	case reflect.Struct:
		for index := range value.NumField() {
			if value.Field(index).CanSet() {
				fill(value.Field(index), name)
			}
		}
	}
}

// exchange returns the body of the response.
func exchange(connection net.Conn, request kmsg.Request) ([]byte, error) {
	must(connection.Write(kmsg.NewRequestFormatter().AppendRequest(nil, request, 1)))
	var size uint32
	if err := binary.Read(connection, binary.BigEndian, &size); err != nil {
		return nil, err
	}
	frame := make([]byte, size)
	must(io.ReadFull(connection, frame))
	header := []byte{0, 0, 0, 1}
	if request.IsFlexible() && kmsg.Key(request.Key()) != kmsg.ApiVersions {
		header = append(header, 0)
	}
	body, ok := bytes.CutPrefix(frame, header)
	if !ok {
		return nil, fmt.Errorf("the response %x has a wrong header", frame)
	}
	return body, nil
}
