// Copies a stream into a SQLite table, each record exactly once and in order.
package main

import (
	"context"
	"database/sql"
	"errors"
	"flag"
	"fmt"
	"log"
	"net"
	"os/signal"
	"strings"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	_ "modernc.org/sqlite"

	pb "example.com/orders/pyramid/v1"
)

//go:generate buf generate

const tables = `
	CREATE TABLE IF NOT EXISTS orders (
		stream TEXT NOT NULL,
		offset INTEGER NOT NULL,
		body BLOB NOT NULL,
		PRIMARY KEY (stream, offset)
	) STRICT;
	CREATE TABLE IF NOT EXISTS positions (
		cursor TEXT PRIMARY KEY,
		stream_id INTEGER NOT NULL,
		epoch INTEGER NOT NULL,
		offset INTEGER NOT NULL
	) STRICT;`

type consumer struct {
	pb.UnimplementedConsumerServer
	database *sql.DB
}

// Push stores the records and the new positions in one transaction. The pusher retries after an
// error. If it times out, ctx is canceled, the transaction is rolled back, and the next push has
// fewer records.
func (c *consumer) Push(ctx context.Context, push *pb.PushRequest) (*pb.PushResponse, error) {
	transaction, err := c.database.BeginTx(ctx, nil)
	if err != nil {
		return nil, err
	}
	defer transaction.Rollback() // This is a no-op after the commit.

	stored, err := position(ctx, transaction, push.Cursor)
	if err != nil {
		return nil, err
	}
	if !proto.Equal(stored, push.Base) {
		response := &pb.PushResponse_WrongOffset{WrongOffset: &pb.WrongOffset{Stored: stored}}
		return &pb.PushResponse{Result: response}, nil
	}

	// An empty value arrives as nil, which would be stored as NULL.
	insert, err := transaction.PrepareContext(ctx, "INSERT INTO orders VALUES (?, ?, ifnull(?, x''))")
	if err != nil {
		return nil, err
	}
	for _, batch := range push.Batches {
		for i, record := range batch.Records {
			offset := batch.BaseOffset + uint64(i)
			if _, err := insert.ExecContext(ctx, push.Stream, offset, record.Value); err != nil {
				return nil, err
			}
		}
	}
	for cursor, at := range push.Positions {
		const store = "REPLACE INTO positions VALUES (?, ?, ?, ?)"
		if _, err := transaction.ExecContext(ctx, store, cursor, at.StreamId, at.Epoch, at.Offset); err != nil {
			return nil, err
		}
	}
	if err := transaction.Commit(); err != nil {
		return nil, err
	}
	response := &pb.PushResponse_Accepted{Accepted: &pb.Accepted{Next: push.Next}}
	return &pb.PushResponse{Result: response}, nil
}

// position returns the stored position of the cursor, or nil if there is none.
func position(ctx context.Context, transaction *sql.Tx, cursor string) (*pb.Position, error) {
	var stored pb.Position
	err := transaction.QueryRowContext(ctx,
		"SELECT stream_id, epoch, offset FROM positions WHERE cursor = ?", cursor,
	).Scan(&stored.StreamId, &stored.Epoch, &stored.Offset)
	if errors.Is(err, sql.ErrNoRows) {
		return nil, nil
	}
	return &stored, err
}

func open(path string) (*sql.DB, error) {
	// Transactions take the write lock up front, and commits survive a power loss.
	database, err := sql.Open("sqlite", "file:"+path+
		"?_txlock=immediate&_pragma=busy_timeout(5000)&_pragma=journal_mode(WAL)&_pragma=synchronous(FULL)")
	if err != nil {
		return nil, err
	}
	// SQLite has one writer. Parallel pushes wait here, where they do not time out as busy.
	database.SetMaxOpenConns(1)
	_, err = database.Exec(tables)
	return database, err
}

func run(listen, path string) error {
	var handler pb.ConsumerServer
	if strings.HasPrefix(path, "postgresql://") {
		database, err := openPostgresql(path)
		if err != nil {
			return fmt.Errorf("open %s: %w", path, err)
		}
		defer database.Close()
		handler = &postgresqlConsumer{database: database}
	} else {
		database, err := open(path)
		if err != nil {
			return fmt.Errorf("open %s: %w", path, err)
		}
		defer database.Close()
		handler = &consumer{database: database}
	}
	listener, err := net.Listen("tcp", listen)
	if err != nil {
		return err
	}
	server := grpc.NewServer()
	pb.RegisterConsumerServer(server, handler)

	// Let in-flight pushes finish before exiting.
	stop, cancel := signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
	defer cancel()
	context.AfterFunc(stop, server.GracefulStop)
	fmt.Println("listening on", listener.Addr())
	return server.Serve(listener)
}

func main() {
	listen := flag.String("listen", "127.0.0.1:50051", "address on which to accept pushes")
	database := flag.String("database", "orders.db", "SQLite file or postgresql:// URL")
	flag.Parse()
	if err := run(*listen, *database); err != nil {
		log.Fatal(err)
	}
}
