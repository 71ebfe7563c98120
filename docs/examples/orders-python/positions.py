"""Calls the functions of `pyramid sql postgresql`. This file is the same in every service."""

from psycopg.types.json import Jsonb

from pyramid.v1.types_pb2 import Position


async def advance(connection, push):
    """Locks the position of the push's cursor, and stores the new positions if it matches `base`.

    Returns whether it matched, and the stored position, which is None if there is none.
    """
    await connection.execute("SELECT pyramid_begin(%s)", [push.timeout_ms])
    base = format_position(push.base) if push.HasField("base") else None
    positions = {cursor: format_position(position) for cursor, position in push.positions.items()}
    rows = await connection.execute(
        "SELECT matched, stored FROM pyramid_advance(%s, %s, %s)",
        [push.cursor, base, Jsonb(positions)],
    )
    matched, stored = await rows.fetchone()
    return matched, None if stored is None else parse_position(stored)


async def finish(connection):
    """Declares that all records are applied. Without it, the database refuses the commit."""
    await connection.execute("SELECT pyramid_finish()")


def format_position(position):
    return f"{position.stream_id}:{position.epoch}:{position.offset}"


def parse_position(text):
    stream_id, epoch, offset = map(int, text.split(":"))
    return Position(stream_id=stream_id, epoch=epoch, offset=offset)
