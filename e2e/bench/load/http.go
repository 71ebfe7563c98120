package main

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
)

// httpProducers returns a function that creates producers, each with its own HTTP/1.1 connection.
func httpProducers(url string, shape shape) func() (producer, error) {
	var bodies [][]byte
	for _, records := range distinctAppends(shape) {
		bodies = append(bodies, append(bytes.Join(records, []byte("\n")), '\n'))
	}
	return func() (producer, error) {
		// The buffer holds a whole request, which is then sent with one system call.
		client := &http.Client{Transport: &http.Transport{WriteBufferSize: len(bodies[0]) + 4096}}
		return func(_, number int) error { return post(client, url, bodies[number%len(bodies)]) }, nil
	}
}

func post(client *http.Client, url string, body []byte) error {
	request, err := http.NewRequest(http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Pyramid-Version", "1")
	request.Header.Set("Content-Type", "application/x-ndjson")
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
