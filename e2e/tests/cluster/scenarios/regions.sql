-- The tables of the cluster scenario with two regions, in addition to the outbox and the positions.

-- The only row. The orders are numbered from 0.
CREATE TABLE shop AS SELECT false AS is_open, 0 AS sold;

-- A consumer must get the orders whose number leaves this remainder.
CREATE TABLE consumers (consumer integer PRIMARY KEY, divisor integer NOT NULL, remainder integer NOT NULL);

-- This table has no unique key, so that a duplicate is stored and found.
CREATE TABLE applied (id bigserial, consumer integer, key text, number integer, append_ms bigint);

CREATE PROCEDURE sell(orders integer) LANGUAGE sql AS $$
    WITH sale AS (UPDATE shop SET sold = sold + orders WHERE is_open RETURNING sold)
    INSERT INTO outbox (key, value)
    SELECT 'customer-' || number % 97, number FROM sale, generate_series(sold - orders, sold - 1) AS number;
$$;

-- The outbox forms a batch only after the Writer has acknowledged the previous one.
CREATE VIEW acknowledged AS SELECT * FROM outbox WHERE batch < (SELECT max(number) FROM outbox_batches);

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
