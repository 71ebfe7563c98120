// The Go client of test_clients.py, which describes the commands.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"os"
	"strings"

	"github.com/cloudevents/sdk-go/v2/binding"
	"github.com/cloudevents/sdk-go/v2/event"
	cehttp "github.com/cloudevents/sdk-go/v2/protocol/http"
	"github.com/cloudevents/sdk-go/v2/types"
)

type plainEvent struct {
	Attributes map[string]string `json:"attributes"`
	Data       []byte            `json:"data"`
}

type record struct {
	Value       string `json:"value"`
	ValueBase64 []byte `json:"value_base64"`
	Headers     []struct{ Name, Value string }
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

// status returns 0 if there is no response.
func status(request *http.Request) int {
	request.Header.Set("Pyramid-Version", "1")
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 0
	}
	defer response.Body.Close()
	must(io.Copy(io.Discard, response.Body))
	return response.StatusCode
}

func convertAttributes(header http.Header, convert func(string) string) {
	for name := range header {
		if strings.HasPrefix(name, "Ce-") {
			header.Set(name, convert(header.Get(name)))
		}
	}
}

func send(target, mode string, plain plainEvent) int {
	e := event.New()
	setters := map[string]func(string){
		"specversion": e.SetSpecVersion, "id": e.SetID, "source": e.SetSource, "type": e.SetType,
		"subject": e.SetSubject, "datacontenttype": e.SetDataContentType,
		"time": func(text string) { e.SetTime(must(types.ParseTime(text))) },
	}
	for name, value := range plain.Attributes {
		if set, ok := setters[name]; ok {
			set(value)
		} else {
			e.SetExtension(name, value)
		}
	}
	e.DataEncoded, e.DataBase64 = plain.Data, e.DataContentType() == "application/octet-stream"
	ctx := binding.WithForceBinary(context.Background())
	if mode == "structured" {
		ctx = binding.WithForceStructured(context.Background())
	}
	request := must(http.NewRequest("POST", target, nil))
	check(cehttp.WriteRequest(ctx, binding.ToMessage(&e), request))
	if mode == "binary" {
		convertAttributes(request.Header, url.PathEscape)
	}
	return status(request)
}

func read(mode string, r record) plainEvent {
	header := http.Header{}
	for _, it := range r.Headers {
		header.Add(it.Name, it.Value)
	}
	if mode == "binary" {
		convertAttributes(header, func(text string) string { return must(url.PathUnescape(text)) })
	}
	body := io.NopCloser(bytes.NewReader(append([]byte(r.Value), r.ValueBase64...)))
	e := must(binding.ToEvent(context.Background(), cehttp.NewMessage(header, body)))
	check(e.Validate())
	attributes := map[string]string{
		"specversion": e.SpecVersion(), "id": e.ID(), "source": e.Source(), "type": e.Type(),
		"subject": e.Subject(), "datacontenttype": e.DataContentType(), "time": types.FormatTime(e.Time()),
	}
	for name, value := range e.Extensions() {
		attributes[name] = must(types.Format(value))
	}
	return plainEvent{attributes, append([]byte{}, e.Data()...)}
}

func each[T, U any](convert func(T) U) {
	var inputs []T
	check(json.NewDecoder(os.Stdin).Decode(&inputs))
	outputs := []U{}
	for _, input := range inputs {
		outputs = append(outputs, convert(input))
	}
	check(json.NewEncoder(os.Stdout).Encode(outputs))
}

func main() {
	switch args := os.Args[2:]; os.Args[1] {
	case "send":
		each(func(it plainEvent) int { return send(args[0], args[1], it) })
	case "read":
		each(func(it record) plainEvent { return read(args[0], it) })
	case "post":
		each(func(size int) int {
			return status(must(http.NewRequest("POST", args[0], bytes.NewReader(make([]byte, size)))))
		})
	}
}
