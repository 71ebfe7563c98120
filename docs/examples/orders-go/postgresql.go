package main

import (
	"context"
	"errors"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	pb "example.com/orders/pyramid/v1"
)

const postgresqlTables = `
	CREATE TABLE IF NOT EXISTS orders (
		stream text,
		"offset" bigint,
		body bytea NOT NULL,
		PRIMARY KEY (stream, "offset")
	);
	CREATE TABLE IF NOT EXISTS positions (
		cursor text PRIMARY KEY,
		stream_id bigint NOT NULL,
		epoch bigint NOT NULL,
		"offset" bigint NOT NULL
	);`

// postgresqlConsumer is the handler for PostgreSQL.
type postgresqlConsumer struct {
	pb.UnimplementedConsumerServer
	database *pgxpool.Pool
}

func openPostgresql(url string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(url)
	if err != nil {
		return nil, err
	}
	config.MaxConns = 32 // Each shard needs one while it is pushed.
	database, err := pgxpool.NewWithConfig(context.Background(), config)
	if err != nil {
		return nil, err
	}
	_, err = database.Exec(context.Background(), postgresqlTables)
	return database, err
}

// Push stores the records and the new positions in one transaction.
func (c *postgresqlConsumer) Push(ctx context.Context, push *pb.PushRequest) (*pb.PushResponse, error) {
	transaction, err := c.database.Begin(ctx)
	if err != nil {
		return nil, err
	}
	defer transaction.Rollback(ctx) // This is a no-op after the commit.

	base := push.Base
	next := push.Next
	query := `INSERT INTO positions VALUES ($1, $2, $3, $4) ON CONFLICT DO NOTHING`
	values := []any{push.Cursor, next.StreamId, next.Epoch, next.Offset}
	if base != nil {
		// Compare the stored position with base, and lock its row until the commit.
		query = `UPDATE positions SET stream_id = $2, epoch = $3, "offset" = $4
			WHERE cursor = $1 AND stream_id = $5 AND epoch = $6 AND "offset" = $7`
		values = append(values, base.StreamId, base.Epoch, base.Offset)
	}
	moved, err := transaction.Exec(ctx, query, values...)
	if err != nil {
		return nil, err
	}
	if moved.RowsAffected() == 0 {
		stored := &pb.Position{}
		query := `SELECT stream_id, epoch, "offset" FROM positions WHERE cursor = $1`
		err := transaction.QueryRow(ctx, query, push.Cursor).Scan(&stored.StreamId, &stored.Epoch, &stored.Offset)
		if errors.Is(err, pgx.ErrNoRows) {
			stored = nil
		} else if err != nil {
			return nil, err
		}
		response := &pb.PushResponse_WrongOffset{WrongOffset: &pb.WrongOffset{Stored: stored}}
		return &pb.PushResponse{Result: response}, nil
	}

	rows := &pgx.Batch{}
	for _, batch := range push.Batches {
		for i, record := range batch.Records {
			// An empty value arrives as nil, which would be stored as NULL.
			rows.Queue(`INSERT INTO orders VALUES ($1, $2, coalesce($3, ''::bytea))`,
				push.Stream, batch.BaseOffset+uint64(i), record.Value)
		}
	}
	for cursor, at := range push.Positions {
		rows.Queue(`INSERT INTO positions VALUES ($1, $2, $3, $4)
			ON CONFLICT (cursor) DO UPDATE SET stream_id = $2, epoch = $3, "offset" = $4`,
			cursor, at.StreamId, at.Epoch, at.Offset)
	}
	if err := transaction.SendBatch(ctx, rows).Close(); err != nil {
		return nil, err
	}
	if err := transaction.Commit(ctx); err != nil {
		return nil, err
	}
	response := &pb.PushResponse_Accepted{Accepted: &pb.Accepted{Next: next}}
	return &pb.PushResponse{Result: response}, nil
}
