// Calls the functions of `pyramid sql postgresql`. This file is the same in every service.

package main

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5"

	pb "example.com/orders/pyramid/v1"
)

const positionFormat = "%d:%d:%d"

// advance locks the position of the push's cursor. If it matches the push's base, advance stores the
// new positions. Otherwise it returns the stored position, which is nil if there is none.
func advance(ctx context.Context, tx pgx.Tx, push *pb.PushRequest) (bool, *pb.Position, error) {
	if _, err := tx.Exec(ctx, "SELECT pyramid_begin($1)", push.TimeoutMs); err != nil {
		return false, nil, err
	}
	positions := map[string]*string{}
	for cursor, position := range push.Positions {
		positions[cursor] = formatPosition(position)
	}
	const query = "SELECT matched, stored FROM pyramid_advance($1, $2, $3)"
	row := tx.QueryRow(ctx, query, push.Cursor, formatPosition(push.Base), positions)
	var matched bool
	var text *string
	if err := row.Scan(&matched, &text); err != nil {
		return false, nil, err
	}
	stored, err := parsePosition(text)
	return matched, stored, err
}

// finish declares that all records are applied. Without it, the database refuses the commit.
func finish(ctx context.Context, tx pgx.Tx) error {
	_, err := tx.Exec(ctx, "SELECT pyramid_finish()")
	return err
}

func formatPosition(position *pb.Position) *string {
	if position == nil {
		return nil
	}
	text := fmt.Sprintf(positionFormat, position.StreamId, position.Epoch, position.Offset)
	return &text
}

func parsePosition(text *string) (*pb.Position, error) {
	if text == nil {
		return nil, nil
	}
	var position pb.Position
	_, err := fmt.Sscanf(*text, positionFormat, &position.StreamId, &position.Epoch, &position.Offset)
	if err != nil {
		return nil, fmt.Errorf("invalid position %q: %w", *text, err)
	}
	return &position, nil
}
