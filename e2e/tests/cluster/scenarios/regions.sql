-- The tables of the cluster scenario with two regions, in addition to the outbox and the positions.

-- The only row. The orders are numbered from 0.
CREATE TABLE shop AS SELECT 0 AS sold, now() AS sold_at, 0 AS orders_per_sale, interval '0' AS pause;

-- A consumer must get the orders whose number leaves this remainder.
CREATE TABLE consumers (consumer integer PRIMARY KEY, divisor integer NOT NULL, remainder integer NOT NULL);

-- This table has no unique key, so that a duplicate is stored and found.
CREATE TABLE applied (id bigserial, consumer integer, key text, number integer, append_ms bigint);

-- The lock on the shop's row keeps the orders in sequence. The pause holds for any number of callers.
CREATE FUNCTION sell() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    sale shop;
BEGIN
    UPDATE shop SET sold = sold + orders_per_sale, sold_at = clock_timestamp()
    WHERE orders_per_sale > 0 AND sold_at + pause <= clock_timestamp() RETURNING * INTO sale;
    PERFORM pyramid_publish('orders', key => 'customer-' || number % 97, value => number::text)
    FROM generate_series(sale.sold - sale.orders_per_sale, sale.sold - 1) AS number;
END $$;

-- The outbox forms a batch only after the Writer has acknowledged the previous one.
CREATE VIEW acknowledged AS
SELECT unnest(marks) FROM pyramid_outbox_batches WHERE number < (SELECT max(number) FROM pyramid_outbox_batches);

-- Returns the consumers that have too few of the first orders.
CREATE FUNCTION consumers_behind(orders integer) RETURNS SETOF integer LANGUAGE sql AS $$
    SELECT consumer
    FROM consumers
    LEFT JOIN (SELECT consumer, count(*) FROM applied WHERE number < orders GROUP BY consumer) AS counts USING (consumer)
    WHERE coalesce(count, 0) < (orders - remainder + divisor - 1) / divisor
    ORDER BY consumer;
$$;

-- The rows that are repeated, out of order, or no order of their consumer.
CREATE VIEW wrong_rows AS
SELECT consumer, number, previous
FROM (SELECT *, lag(number) OVER (PARTITION BY consumer, key ORDER BY id) AS previous FROM applied) AS ordered
JOIN consumers USING (consumer), shop
WHERE number <= previous OR number >= sold OR number % divisor <> remainder OR key <> 'customer-' || number % 97;

-- The time that passed before each append that the stream still has.
CREATE VIEW pauses AS
SELECT number, append_ms - lag(append_ms) OVER (ORDER BY number) AS pause_ms FROM applied WHERE consumer = 0;
