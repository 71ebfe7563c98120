"""The PostgreSQL handler, which stores the records and the new positions in one transaction."""

from psycopg_pool import ConnectionPool

from pyramid.v1 import push_pb2, push_pb2_grpc, types_pb2

CONNECTIONS = 32  # Each shard needs one while it is pushed.
TABLES = """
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
    );
"""
STORE = """INSERT INTO positions VALUES (%s, %s, %s, %s) ON CONFLICT (cursor) DO UPDATE
           SET stream_id = excluded.stream_id, epoch = excluded.epoch, "offset" = excluded."offset"
"""


class Consumer(push_pb2_grpc.ConsumerServicer):
    def __init__(self, url):
        self.pool = ConnectionPool(url, max_size=CONNECTIONS, open=True)
        with self.pool.connection() as database:
            database.execute(TABLES)

    def Push(self, push, context):
        base = push.base
        end = push.next
        # The transaction commits at the end of the block, or rolls back on an exception.
        with self.pool.connection() as database:
            if push.HasField("base"):
                # Compare the stored position with `base`, and lock its row until the commit.
                moved = database.execute(
                    'UPDATE positions SET stream_id = %s, epoch = %s, "offset" = %s'
                    ' WHERE cursor = %s AND stream_id = %s AND epoch = %s AND "offset" = %s',
                    [end.stream_id, end.epoch, end.offset]
                    + [push.cursor, base.stream_id, base.epoch, base.offset],
                )
            else:
                # This is the first push. Start at `next` unless a position is already stored.
                moved = database.execute(
                    "INSERT INTO positions VALUES (%s, %s, %s, %s) ON CONFLICT DO NOTHING",
                    [push.cursor, end.stream_id, end.epoch, end.offset],
                )
            if moved.rowcount == 0:
                query = 'SELECT stream_id, epoch, "offset" FROM positions WHERE cursor = %s'
                row = database.execute(query, [push.cursor]).fetchone()
                stored = row and types_pb2.Position(stream_id=row[0], epoch=row[1], offset=row[2])
                return push_pb2.PushResponse(wrong_offset=push_pb2.WrongOffset(stored=stored))
            rows = [
                (push.stream, offset, record.value)
                for batch in push.batches
                for offset, record in enumerate(batch.records, batch.base_offset)
            ]
            database.cursor().executemany("INSERT INTO orders VALUES (%s, %s, %s)", rows)
            rows = [(name, at.stream_id, at.epoch, at.offset) for name, at in push.positions.items()]
            database.cursor().executemany(STORE, rows)
        return push_pb2.PushResponse(accepted=push_pb2.Accepted(next=end))
