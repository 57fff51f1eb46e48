"""A Flask app for the guards' scenarios. FAULT names the behaviour of its release; guarded.cjs is the same."""

import os
import time
import urllib.request
from pathlib import Path

from flask import Flask

FAULT = os.environ["FAULT"]
VERSION = os.environ["VERSION"]
SCHEMA = Path("/data/schema")

if FAULT == "migrates":
    SCHEMA.write_text(VERSION)
if SCHEMA.exists() and SCHEMA.read_text() > VERSION:
    raise RuntimeError("the schema is newer than this code")

app = Flask(__name__)


@app.before_request
def wait_for_the_lock():
    while Path("/tmp/lock").exists():
        time.sleep(1)
    return ("bad host", 400) if FAULT == "rejects" else None


@app.route("/items" if FAULT == "moved" else "/")
def index():
    if FAULT == "login":
        return VERSION, 401
    if url := os.environ.get("NEEDS"):
        urllib.request.urlopen(url, timeout=5).close()
    if FAULT in ("errors", "migrates") or Path("/tmp/broken").exists():
        return "error", 500
    return os.environ.get("KEY", VERSION), 503 if "MAINTENANCE" in os.environ else 200


@app.route(f"/api/{VERSION}")
def api():
    return VERSION


@app.route("/bug")
def bug():
    return "error", 500


@app.route("/import")
def run_import():
    for row in range(50):
        print("row", row, sum(range(500_000)), flush=True)
        time.sleep(1)
    Path("/tmp/imported").touch()
    return VERSION
