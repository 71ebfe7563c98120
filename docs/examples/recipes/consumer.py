import sqlite3
from base64 import b64decode
from flask import Flask, request

app = Flask(__name__)
db = sqlite3.connect("consumer.db", check_same_thread=False)
db.execute("CREATE TABLE IF NOT EXISTS orders (body TEXT)")
db.execute("CREATE TABLE IF NOT EXISTS positions (cursor TEXT PRIMARY KEY, position TEXT)")

@app.post("/")
def handle():
    if "Origin" in request.headers:
        return {}, 403  # Only a web page sends this header.
    push = request.json
    with db:  # The records and the positions are stored in one transaction.
        db.execute("BEGIN IMMEDIATE")
        (stored,) = db.execute("SELECT max(position) FROM positions WHERE cursor = :cursor", push).fetchone()
        if stored != push["base"]:
            return {"position": stored}, 409  # The pusher continues from there.
        for record in push["records"]:
            body = record["value"] if "value" in record else b64decode(record["value_base64"])
            db.execute("INSERT INTO orders VALUES (?)", [body])
        db.executemany("REPLACE INTO positions VALUES (?, ?)", push["positions"].items())
    return {"position": push["next"]}

app.run("127.0.0.1", 8081, threaded=False)
