"""Copies a stream into a PostgreSQL table, each record exactly once and in order."""

import asyncio
import logging
import os
import signal

import grpc
from psycopg_pool import AsyncConnectionPool

from handler import Handler
from pyramid.v1.push_pb2_grpc import add_ConsumerServicer_to_server

# Further shards wait for a connection. PostgreSQL allows 100 by default, for all Pods together.
CONNECTIONS_MAX = 16
CONNECT_TIMEOUT_SECONDS = 5
POOL_WAIT_SECONDS = 10
SHUTDOWN_GRACE_SECONDS = 30


def create_pool(url):
    return AsyncConnectionPool(
        url,
        open=False,
        min_size=1,
        max_size=CONNECTIONS_MAX,
        timeout=POOL_WAIT_SECONDS,
        # Leave further attempts to the next push, because the pool's backoff grows to minutes.
        reconnect_timeout=POOL_WAIT_SECONDS,
        kwargs={
            "connect_timeout": CONNECT_TIMEOUT_SECONDS,
            "prepare_threshold": None,  # Not every PgBouncer supports named prepared statements.
        },
    )


async def main():
    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)

    async with create_pool(os.environ["DATABASE_URL"]) as pool:
        # Disable SO_REUSEPORT, so that a port conflict is an error.
        server = grpc.aio.server(options=[("grpc.so_reuseport", 0)])
        add_ConsumerServicer_to_server(Handler(pool), server)
        # Only the pusher in the same Pod may reach this port.
        address = "127.0.0.1:" + os.environ.get("PORT", "50051")
        server.add_insecure_port(address)
        await server.start()
        print("listening on", address, flush=True)

        await stop.wait()
        # Let open pushes finish before exiting.
        await server.stop(SHUTDOWN_GRACE_SECONDS)


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(main())
