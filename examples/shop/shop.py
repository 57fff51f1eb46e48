"""A small shop: the web process takes orders, and a worker ships them.

Orders live in Postgres. If API_KEY is set, placing one needs it as a bearer token.
"""

import hmac
import json
import os
import sys
import time
from contextlib import closing
from typing import Any
from wsgiref.types import StartResponse, WSGIEnvironment

import psycopg2  # type: ignore

ITEM_BYTES_MAX = 200
API_KEY = os.environ.get("API_KEY", "").strip()


def sql(statement: str, *values: object) -> list[tuple[Any, ...]]:
    """Run one statement in its own transaction."""
    with (
        closing(psycopg2.connect(os.environ["DATABASE_URL"])) as db,
        db,
        db.cursor() as cursor,
    ):
        cursor.execute(statement, values)
        return list(cursor) if cursor.description else []


def handle(request: WSGIEnvironment) -> tuple[str, object]:
    match request["REQUEST_METHOD"], request["PATH_INFO"]:
        case "GET", "/healthz":
            return "200 OK", "ok"
        case "GET", "/" | "/orders":
            rows = sql("SELECT id, item, shipped FROM orders ORDER BY id")
            return "200 OK", [
                {"id": row[0], "item": row[1], "shipped": row[2]} for row in rows
            ]
        case "POST", "/orders":
            given = request.get("HTTP_AUTHORIZATION", "").removeprefix("Bearer ")
            if API_KEY and not hmac.compare_digest(given.encode(), API_KEY.encode()):
                return "401 Unauthorized", "wrong API key"
            body = request["wsgi.input"].read(ITEM_BYTES_MAX + 1)
            item = body.decode(errors="replace").strip()
            if not item or not item.isprintable() or len(body) > ITEM_BYTES_MAX:
                return (
                    "400 Bad Request",
                    f"send an item name of at most {ITEM_BYTES_MAX} bytes",
                )
            [(order,)] = sql("INSERT INTO orders (item) VALUES (%s) RETURNING id", item)
            return "201 Created", {"id": order}
    return "404 Not Found", "not found"


def application(request: WSGIEnvironment, start_response: StartResponse) -> list[bytes]:
    status, body = handle(request)
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(body).encode() + b"\n"]


def migrate() -> None:
    sql(
        "CREATE TABLE IF NOT EXISTS orders (id serial PRIMARY KEY, item text, shipped bool DEFAULT false)"
    )


def work() -> None:
    """Ship orders. A lost connection ends the process, and nodectl restarts it."""
    while True:
        for (order,) in sql(
            "UPDATE orders SET shipped = true WHERE NOT shipped RETURNING id"
        ):
            print(f"shipped order {order}", flush=True)
        time.sleep(2)


if __name__ == "__main__":
    {"migrate": migrate, "work": work}[sys.argv[1]]()
