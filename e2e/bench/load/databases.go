package main

import (
	"encoding/json"
	"errors"
	"io"
	"log"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// The source service runs at most this many transactions at a time. PostgreSQL allows 100 by default.
const sourceConnections = 64

// databases.py creates the tables, and compares `customers` with `totals` after each row of the benchmark.
const (
	changeCustomer = `UPDATE customers SET orders = orders + 1, cents = cents + $2, last_order = $3 WHERE customer = $1`
	addToTotals    = `INSERT INTO totals SELECT * FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[])
		ON CONFLICT (customer) DO UPDATE
		SET orders = totals.orders + excluded.orders, cents = totals.cents + excluded.cents, last_order = excluded.last_order`
)

// services are two services with a database each. Only publishing and the stored position differ between systems.
type services struct {
	generator      *generator
	source, target *pgxpool.Pool
}

func openServices(source, target string, g *generator) (*services, error) {
	s := &services{generator: g}
	config, err := pgxpool.ParseConfig(source)
	if err != nil {
		return nil, err
	}
	config.MinConns, config.MaxConns = sourceConnections, sourceConnections
	if s.source, err = pgxpool.NewWithConfig(background, config); err != nil {
		return nil, err
	}
	s.target, err = pgxpool.New(background, target)
	return s, err
}

// producer runs one transaction for each record, in one round trip. `publish` adds the statements that publish.
func (s *services) producer(publish func(transaction *pgx.Batch, r record, number int)) producer {
	// Parsing each order again would take the cores from the systems that are measured.
	var cents [valueCount]int64
	for index, template := range templates {
		cents[index] = orderCents(template)
	}
	start := workers(sourceConnections)
	return func(_ load, _ int, records []record, done func(error)) {
		start(func() {
			transaction := &pgx.Batch{}
			for _, r := range records {
				number, _ := r.number()
				transaction.Queue(changeCustomer, string(r.key), cents[number%valueCount], number)
				publish(transaction, r, number)
			}
			done(s.source.SendBatch(background, transaction).Close())
		})
	}
}

// project applies records in one transaction, unless `begin` returns false. The generator gets them after the commit.
func (s *services) project(records []record, begin func(pgx.Tx) (bool, error), finish func(pgx.Tx) error) error {
	isApplied := false
	err := pgx.BeginFunc(background, s.target, func(transaction pgx.Tx) (err error) {
		if isApplied, err = begin(transaction); err == nil && isApplied && len(records) > 0 {
			err = addOrders(transaction, records)
		}
		if err != nil {
			return err
		}
		return finish(transaction)
	})
	if err == nil && isApplied {
		committed := time.Now()
		for _, r := range records {
			s.generator.receiveAt(r, committed)
		}
	}
	return err
}

// addOrders writes all records with one statement, like docs/examples/recipes/projection.py.
func addOrders(transaction pgx.Tx, records []record) error {
	type total struct{ orders, cents, lastOrder int64 }
	totals := map[string]total{}
	for _, r := range records {
		number, _ := r.number()
		before := totals[string(r.key)]
		totals[string(r.key)] = total{before.orders + 1, before.cents + orderCents(r), int64(number)}
	}
	customers := slices.Sorted(maps.Keys(totals))
	var orders, cents, lastOrders []int64
	for _, customer := range customers {
		orders = append(orders, totals[customer].orders)
		cents = append(cents, totals[customer].cents)
		lastOrders = append(lastOrders, totals[customer].lastOrder)
	}
	_, err := transaction.Exec(background, addToTotals, customers, orders, cents, lastOrders)
	return err
}

func orderCents(r record) (cents int64) {
	var order struct {
		Items []struct{ Quantity, Cents int64 }
	}
	if err := json.Unmarshal(r.value, &order); err != nil {
		log.Fatalf("parse the order %q: %v", r.value, err)
	}
	for _, item := range order.Items {
		cents += item.Quantity * item.Cents
	}
	return cents
}

// openOutbox publishes with `pyramid_publish`, and serves a handler that follows docs/reference/sql.md.
func (s *services) openOutbox(isGrpc bool, handler string) (producer, error) {
	produce := s.producer(func(transaction *pgx.Batch, r record, _ int) {
		transaction.Queue(`SELECT pyramid_publish('`+streamName(0)+`', key => $1::text, value => $2::text)`, r.key, r.value)
	})
	if isGrpc {
		return produce, serveGrpc(handler, func(push message) (message, error) {
			response, err := s.handlePush(string(push.field(pushTicket)), slices.Collect(pushedRecords(push)))
			return message{}.with(pushSQLResponse, []byte(response)), err
		})
	}
	go func() { log.Fatal(http.ListenAndServe(handler, http.HandlerFunc(s.handleHTTP))) }()
	return produce, nil
}

func (s *services) handlePush(ticket string, records []record) (response string, err error) {
	begin := func(transaction pgx.Tx) (isNext bool, err error) {
		err = transaction.QueryRow(background, "SELECT pyramid_begin($1)", ticket).Scan(&isNext)
		return isNext, err
	}
	err = s.project(records, begin, func(transaction pgx.Tx) error {
		return transaction.QueryRow(background, "SELECT pyramid_finish()").Scan(&response)
	})
	return response, err
}

func (s *services) handleHTTP(response http.ResponseWriter, request *http.Request) {
	var push struct{ Records []jsonRecord }
	if err := json.NewDecoder(request.Body).Decode(&push); err != nil {
		http.Error(response, err.Error(), http.StatusBadRequest)
		return
	}
	records := make([]record, len(push.Records))
	for index, r := range push.Records {
		records[index] = record{[]byte(r.Key), []byte(r.Value)}
	}
	text, err := s.handlePush(request.Header.Get("Pyramid-Ticket"), records)
	if err != nil {
		http.Error(response, err.Error(), http.StatusInternalServerError)
		return
	}
	io.WriteString(response, text)
}

// openDebezium publishes through an outbox table, and runs a consumer that stores its offset in its transaction.
func (s *services) openDebezium(k kafka, isSynced bool) (producer, error) {
	const topic = "outbox.event.order"
	var next int64
	if err := s.target.QueryRow(background, "SELECT next FROM offsets").Scan(&next); err != nil {
		return nil, err
	}
	admin, err := k.connect()
	if err != nil {
		return nil, err
	}
	defer admin.Close()
	if err := k.prepareTopic(kadm.NewClient(admin), topic, 1, isSynced); err != nil {
		return nil, err
	}
	consumer, err := k.connect(kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(next)}}))
	if err != nil {
		return nil, err
	}
	go func() { log.Fatal("consume: ", s.consume(consumer, next)) }()
	// Debezium reads the WAL, so its own library for Quarkus deletes the row in the same transaction.
	return s.producer(func(transaction *pgx.Batch, r record, number int) {
		transaction.Queue(`INSERT INTO outbox VALUES ($1, 'order', $2, $3)`, number, r.key, r.value)
		transaction.Queue(`DELETE FROM outbox WHERE id = $1`, number)
	}), nil
}

// consume applies the records of each fetch, from the offset `next` on. It returns only after an error.
func (s *services) consume(consumer *kgo.Client, next int64) error {
	for {
		fetches := consumer.PollFetches(background)
		if err := fetches.Err(); err != nil {
			log.Print("fetch: ", err)
		}
		var records []record
		base := next
		fetches.EachRecord(func(r *kgo.Record) {
			records = append(records, record{r.Key, r.Value})
			next = r.Offset + 1
		})
		if len(records) == 0 {
			continue
		}
		begin := func(transaction pgx.Tx) (bool, error) {
			result, err := transaction.Exec(background, "UPDATE offsets SET next = $2 WHERE next = $1", base, next)
			if err == nil && result.RowsAffected() != 1 {
				err = errors.New("another consumer has moved the offset")
			}
			return true, err
		}
		if err := s.project(records, begin, func(pgx.Tx) error { return nil }); err != nil {
			return err
		}
	}
}
