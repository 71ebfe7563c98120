package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"maps"
	"net/http"
	"sync"
)

// HTTP/1.1 has one append in flight per connection.
const connectionsMax = 256

// openHTTP shares one pool of connections, which it keeps alive.
func openHTTP(pusher, handler string, g *generator) producer {
	go func() {
		log.Fatal(http.ListenAndServe(handler, &httpHandler{generator: g, positions: map[string]string{}}))
	}()
	client := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: connectionsMax, DisableCompression: true}}
	start := workers(connectionsMax)
	return func(_ load, stream int, records []record, done func(error)) {
		start(func() { done(post(client, "http://"+pusher+"/v1/streams/"+streamName(stream)+"/records", records)) })
	}
}

type jsonRecord struct {
	Key   string `json:"key"`
	Value string `json:"value"`
}

func post(client *http.Client, url string, records []record) error {
	body, header := bytes.NewBuffer(records[0].value), http.Header{"Pyramid-Version": {"1"}}
	if len(records) == 1 {
		header.Set("Content-Type", "application/json")
		header.Set("Pyramid-Key", string(records[0].key))
	} else {
		header.Set("Content-Type", "application/vnd.pyramid.records+jsonl")
		body = bytes.NewBuffer(make([]byte, 0, len(records)*recordBytes*5/4))
		for _, r := range records {
			if err := json.NewEncoder(body).Encode(jsonRecord{string(r.key), string(r.value)}); err != nil {
				return err
			}
		}
	}
	request, err := http.NewRequest(http.MethodPost, url, body)
	if err != nil {
		return err
	}
	request.Header = header
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("append: %s: %s", response.Status, text)
	}
	return err
}

// httpHandler follows docs/reference/push-protocol.md, with its positions in memory.
type httpHandler struct {
	generator *generator
	mutex     sync.Mutex
	positions map[string]string
	body      bytes.Buffer
}

func (h *httpHandler) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	var push struct {
		Cursor, Base, Next string
		Positions          map[string]string
		Records            []jsonRecord
	}
	h.mutex.Lock()
	defer h.mutex.Unlock()
	h.body.Reset()
	_, err := h.body.ReadFrom(request.Body)
	if err == nil {
		err = json.Unmarshal(h.body.Bytes(), &push)
	}
	if err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	response.Header().Set("Content-Type", "application/json")
	var position *string
	if stored, exists := h.positions[push.Cursor]; stored != push.Base {
		response.WriteHeader(http.StatusConflict)
		if exists {
			position = &stored
		}
	} else {
		for _, r := range push.Records {
			h.generator.receive(record{[]byte(r.Key), []byte(r.Value)})
		}
		maps.Copy(h.positions, push.Positions)
		position = &push.Next
	}
	json.NewEncoder(response).Encode(map[string]*string{"position": position})
}
