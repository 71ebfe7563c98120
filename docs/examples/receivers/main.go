// Prints the events that it receives, with the CloudEvents SDK.
package main

import (
	"context"
	"fmt"
	"log"
	"net"
	"net/http"

	cloudevents "github.com/cloudevents/sdk-go/v2"
)

func receive(event cloudevents.Event) cloudevents.Result {
	var order struct{ Item string }
	if len(event.Data()) == 0 {
		order.Item = "deleted" // A tombstone has only a key.
	} else if err := event.DataAs(&order); err != nil {
		return cloudevents.NewHTTPResult(http.StatusUnprocessableEntity, "invalid order: %v", err)
	}
	fmt.Println(event.ID(), order.Item, event.Type(), event.Source(), event.Extensions()["partitionkey"])
	return nil
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:8080")
	if err != nil {
		log.Fatal(err)
	}
	client, err := cloudevents.NewClientHTTP(cloudevents.WithListener(listener), cloudevents.WithPath("/orders"))
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(client.StartReceiver(context.Background(), receive))
}
