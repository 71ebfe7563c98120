"""Copies a stream into a SQLite table, each record exactly once and in order."""

import argparse
import signal
import sqlite3
import threading
from concurrent import futures

import grpc

from pyramid.v1 import push_pb2, push_pb2_grpc, types_pb2

TABLES = """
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
    ) STRICT;
"""


class Consumer(push_pb2_grpc.ConsumerServicer):
    """Handles pushes by storing the records and the new positions in one transaction."""

    def __init__(self, database):
        self.database = database

    def Push(self, push, context):
        # The block commits even if the pusher has timed out, and the next push detects that. After
        # an exception it rolls back, and the pusher retries with fewer records.
        with self.database as database:
            database.execute("BEGIN IMMEDIATE")  # This takes the write lock before the comparison.
            query = "SELECT stream_id, epoch, offset FROM positions WHERE cursor = ?"
            row = database.execute(query, [push.cursor]).fetchone()
            stored = row and types_pb2.Position(stream_id=row[0], epoch=row[1], offset=row[2])
            if stored != (push.base if push.HasField("base") else None):
                return push_pb2.PushResponse(wrong_offset=push_pb2.WrongOffset(stored=stored))
            rows = (
                (push.stream, offset, record.value)
                for batch in push.batches
                for offset, record in enumerate(batch.records, batch.base_offset)
            )
            database.executemany("INSERT INTO orders VALUES (?, ?, ?)", rows)
            rows = ((name, at.stream_id, at.epoch, at.offset) for name, at in push.positions.items())
            database.executemany("REPLACE INTO positions VALUES (?, ?, ?, ?)", rows)
        return push_pb2.PushResponse(accepted=push_pb2.Accepted(next=push.next))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--listen", default="127.0.0.1:50051", help="address to accept pushes on")
    parser.add_argument("--database", default="orders.db", help="SQLite file or postgresql:// URL")
    args = parser.parse_args()

    if args.database.startswith("postgresql://"):
        import postgresql

        consumer = postgresql.Consumer(args.database)
        threads = postgresql.CONNECTIONS
    else:
        # Disable implicit transactions, so that `Push` controls them.
        database = sqlite3.connect(args.database, isolation_level=None, check_same_thread=False)
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = FULL")
        database.executescript(TABLES)
        # Use one thread, because the connection does not support concurrent use.
        consumer = Consumer(database)
        threads = 1

    # Disable SO_REUSEPORT, so that a port conflict is an error.
    server = grpc.server(futures.ThreadPoolExecutor(threads), options=[("grpc.so_reuseport", 0)])
    push_pb2_grpc.add_ConsumerServicer_to_server(consumer, server)
    server.add_insecure_port(args.listen)

    stop = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: stop.set())
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    server.start()
    print("listening on", args.listen, flush=True)
    stop.wait()
    # Let in-flight pushes finish before exiting.
    server.stop(grace=10).wait()


if __name__ == "__main__":
    main()
