"""SQLAlchemy handlers with one mistake each, which the path selects. Do not copy them.

The arguments are the port and the version. The version `correct` serves every path without a mistake.
"""

import json
import os
import sys
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

PORT, VERSION = sys.argv[1:]
BEGIN = text("SELECT pyramid_begin(:ticket)")
FINISH = text("SELECT pyramid_finish()")

engine = create_engine(os.environ["DATABASE_URL"].replace(":", "+psycopg:", 1))


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    subscription: Mapped[str]
    number: Mapped[int]
    coupon: Mapped[str | None]


def save(session, order):
    try:
        with session.begin_nested():
            session.add(order)
    except IntegrityError:
        order.coupon = None
        session.add(order)


def finish_and_commit(session):
    response = session.scalar(FINISH)
    session.commit()
    return response


def correct(session, orders):
    for order in orders:
        save(session, order)
    return finish_and_commit(session)


def rolls_back_and_continues(session, orders):
    for order in orders:
        try:
            session.add(order)
            session.flush()
        except IntegrityError:
            session.rollback()
    return finish_and_commit(session)


def commits_each_record(session, orders):
    for order in orders:
        save(session, order)
        session.commit()
    return finish_and_commit(session)


def catches_everything(session, orders):
    try:
        session.add_all(orders)
        return finish_and_commit(session)
    except Exception as error:
        print(type(error).__name__, flush=True)


def ignores_failed_commit(session, orders):
    session.execute(text("SET CONSTRAINTS coupon_is_used_once DEFERRED"))
    session.add_all(orders)
    response = session.scalar(FINISH)
    with suppress(IntegrityError):
        session.commit()
    return response


def forgets_commit(session, orders):
    for order in orders:
        save(session, order)
    return session.scalar(FINISH)


def handle(push, ticket, apply):
    with Session(engine) as session:
        if not session.scalar(BEGIN, {"ticket": ticket}):
            return 200, finish_and_commit(session)
        return 200, apply(session, [Order(subscription=push["subscription"], **json.loads(record["value"])) for record in push["records"]])


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            status, body = handle(push, self.headers["Pyramid-Ticket"], correct if VERSION == "correct" else globals()[self.path[1:].replace("-", "_")])
        except Exception as error:
            status, body = 500, repr(error)
        encoded = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(encoded))
        self.end_headers()
        self.wfile.write(encoded)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(PORT)), Request).serve_forever()
