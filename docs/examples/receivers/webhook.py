from flask import Flask, request

app = Flask(__name__)

@app.post("/orders")
def order():
    print(request.headers["ce-id"], request.json["item"], flush=True)
    return "", 204

@app.get("/healthz")
def health():
    return "ok"

app.run("127.0.0.1", 8080)
