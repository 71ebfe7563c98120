BEGIN;
LOCK TABLE pyramid_positions;
CREATE TEMPORARY TABLE replayed AS SELECT name FROM pyramid_positions
    WHERE split_part(name, '#', 1) = 'shop/billing:shop/orders' AND position <> 'renamed';
CREATE TEMPORARY TABLE guard (matches integer, CONSTRAINT name_has_positions CHECK (matches > 0));
INSERT INTO guard SELECT count(*) FROM replayed;

DELETE FROM invoices;  -- your data, with any table of handled ids
DELETE FROM pyramid_positions WHERE name IN (SELECT name FROM replayed);
DROP TABLE replayed, guard;
COMMIT;
