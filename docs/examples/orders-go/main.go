// Copies a stream into a PostgreSQL table, each record exactly once and in order.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"google.golang.org/grpc"

	pb "example.com/orders/pyramid/v1"
)

//go:generate buf generate

const (
	// Further shards wait for a connection. PostgreSQL allows 100 by default, for all Pods together.
	connectionsMax = 16
	connectTimeout = 5 * time.Second
	// An idle connection is replaced if it does not respond in this time.
	pingTimeout = time.Second
)

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}

func run() error {
	url := os.Getenv("DATABASE_URL")
	if url == "" {
		return errors.New("DATABASE_URL is not set")
	}
	pool, err := openPool(url)
	if err != nil {
		return err
	}
	defer pool.Close()

	// Only the pusher in the same Pod may reach this port.
	listener, err := net.Listen("tcp", "127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "50051"))
	if err != nil {
		return err
	}
	server := grpc.NewServer(grpc.UnaryInterceptor(logErrors))
	pb.RegisterConsumerServer(server, &handler{pool: pool})

	// Let open pushes finish before exiting.
	stop, cancel := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer cancel()
	context.AfterFunc(stop, server.GracefulStop)
	fmt.Println("listening on", listener.Addr())
	return server.Serve(listener)
}

func openPool(url string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	config.MaxConns = connectionsMax
	config.PingTimeout = pingTimeout
	config.ConnConfig.ConnectTimeout = connectTimeout
	// Not every PgBouncer supports named prepared statements.
	config.ConnConfig.DefaultQueryExecMode = pgx.QueryExecModeCacheDescribe
	return pgxpool.NewWithConfig(context.Background(), config)
}

func logErrors(ctx context.Context, push any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	response, err := handle(ctx, push)
	if err != nil {
		log.Println("push failed:", err)
	}
	return response, err
}
