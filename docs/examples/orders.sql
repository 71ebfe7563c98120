-- The table of the samples in Python, Go, TypeScript and Java. Apply it as a migration.
-- It needs no unique key on the offset, because the stored position prevents duplicates.
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    stream text NOT NULL,
    stream_offset bigint NOT NULL,
    customer bytea NOT NULL, -- The record's key.
    body bytea NOT NULL -- The record's value.
);
