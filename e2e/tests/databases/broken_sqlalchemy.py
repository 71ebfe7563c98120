"""SQLAlchemy handlers with one mistake each, which the path selects. Do not copy them.

The arguments are the port and the version. The version `correct` serves every path without a mistake.
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from sqlalchemy import create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

PORT, VERSION = sys.argv[1:]
ADVANCE = text("SELECT matched, stored FROM pyramid_advance(:cursor, :base, CAST(:positions AS jsonb))")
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


def correct(session, orders):
    for order in orders:
        save(session, order)
    session.execute(FINISH)
    session.commit()


def rolls_back_and_continues(session, orders):
    for order in orders:
        try:
            session.add(order)
            session.flush()
        except IntegrityError:
            session.rollback()
    session.execute(FINISH)
    session.commit()


def commits_each_record(session, orders):
    for order in orders:
        save(session, order)
        session.commit()
    session.execute(FINISH)
    session.commit()


def catches_everything(session, orders):
    try:
        session.add_all(orders)
        session.execute(FINISH)
        session.commit()
    except Exception as error:
        print(type(error).__name__, flush=True)


def forgets_commit(session, orders):
    for order in orders:
        save(session, order)
    session.execute(FINISH)


def handle(push, apply):
    with Session(engine) as session:
        session.execute(text("SELECT pyramid_begin(:timeout_ms)"), push)
        matched, stored = session.execute(ADVANCE, push | {"positions": json.dumps(push["positions"])}).one()
        if not matched:
            return 409, {"position": stored}
        apply(session, [Order(subscription=push["subscription"], **json.loads(record["value"])) for record in push["records"]])
        return 200, {"position": push["next"]}


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        push = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            status, body = handle(push, correct if VERSION == "correct" else globals()[self.path[1:].replace("-", "_")])
        except Exception as error:
            status, body = 500, repr(error)
        encoded = json.dumps(body).encode()
        self.send_response_only(status)
        self.send_header("Content-Length", len(encoded))
        self.end_headers()
        self.wfile.write(encoded)


ThreadingHTTPServer.request_queue_size = 128
ThreadingHTTPServer(("127.0.0.1", int(PORT)), Request).serve_forever()
