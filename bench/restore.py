#!/usr/bin/env python3
"""Restores of many small files from a bucket with latency, beside restic. Debian: restic busybox-static.

Both read the same repository, from a bucket in memory that delays every response. nodectl's time ends when the
app runs on the restored data, so it includes a sync and a restart; restic's includes a sync.

  cargo build --release && bench/restore.py [--binary FILE] [--files 50000] [--latency-ms 30] [--rounds 3]"""

import argparse
import http.server
import json
import os
import random
import re
import tempfile
import threading
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

from common import (
    busybox_archive,
    machine,
    median,
    need,
    nodectl,
    own_network,
    run,
    until,
)

ENDPOINT = "http://127.0.0.1:9000"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": "not-a-secret", "AWS_DEFAULT_REGION": "us-east-1"}
MANIFEST = """app = "shop"
image = "shop:1"
[process.web]
port = 8080
stop.grace = "1s"
volumes = ["data:/data"]
"""


class Bucket(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    objects: ClassVar[dict[str, bytes]] = {}
    requests: ClassVar[list[str]] = []
    latency_seconds = 0.0

    def log_message(self, *_: object) -> None:
        pass

    def listing(self, query: dict[str, str]) -> bytes:
        prefix, entries = query.get("prefix", ""), set()
        for key, content in list(self.objects.items()):
            if not key.startswith(prefix):
                continue
            first, slash, _ = key[len(prefix) :].partition("/")
            if slash and query.get("delimiter"):
                entries.add(f"<CommonPrefixes><Prefix>{prefix}{first}/</Prefix></CommonPrefixes>")
            else:
                modified = "<LastModified>2026-01-01T00:00:00Z</LastModified>"
                entries.add(f"<Contents><Key>{key}</Key><Size>{len(content)}</Size>{modified}</Contents>")
        return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()

    def answer(self, body: bytes) -> tuple[int, bytes, dict[str, str]]:
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).removeprefix("/bucket").lstrip("/")
        if not key:
            return 200, self.listing(dict(urllib.parse.parse_qsl(url.query))), {}
        if self.command == "PUT":
            self.objects[key] = body
            return 200, b"", {}
        if self.command == "DELETE":
            self.objects.pop(key, None)
            return 204, b"", {}

        content = self.objects.get(key)
        if content is None:
            return 404, b"<Error><Code>NoSuchKey</Code></Error>", {}
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            start, part = int(wanted[1]), content[int(wanted[1]) : int(wanted[2]) + 1]
            return 206, part, {"Content-Range": f"bytes {start}-{start + len(part) - 1}/{len(content)}"}
        return 200, content, {}

    def do_GET(self) -> None:
        status, content, headers = self.answer(self.rfile.read(int(self.headers.get("Content-Length", 0))))
        self.requests.append(self.path)
        time.sleep(self.latency_seconds)

        self.send_response(status)
        fixed = {"Content-Length": str(len(content)), "ETag": '"1"', "Last-Modified": self.date_time_string()}
        for name, value in {**fixed, **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_HEAD = do_PUT = do_DELETE = do_GET


def timed(work: Callable[[], object]) -> tuple[float, int]:
    """The seconds and the requests that `work` took."""
    os.sync()
    Bucket.requests.clear()
    began = time.monotonic()
    work()
    return time.monotonic() - began, len(Bucket.requests)


def measure(home: Path, client: Callable[..., str], data: Path, options: argparse.Namespace) -> None:
    (home / "nodectl.toml").write_text(MANIFEST)
    (home / "keys").write_text("".join(f"{name}={value}\n" for name, value in CREDENTIALS.items()))
    client("image", "load", busybox_archive(str(home / "shop.tar")))
    client("deploy", "-f", str(home / "nodectl.toml"))
    client("backups", "set", "--store", "s3://bucket/b", "--endpoint", ENDPOINT, "--credentials", str(home / "keys"))
    until("the empty volume's backup", lambda: json.loads(client("backups", "ls", "-o", "json"))["backups"])

    volume = data / "volumes/default/shop/data.1/data"
    for number in range(options.files):
        path = volume / f"{number % 200}/{number}"
        path.parent.mkdir(exist_ok=True)
        path.write_text(os.urandom(random.randrange(100, 4000)).hex())
    client("backups", "run", "shop/data")
    environment = {**os.environ, **CREDENTIALS, "RESTIC_PASSWORD": client("backups", "password").strip()}

    def restic() -> None:
        target = tempfile.mkdtemp(dir=home)
        repository = ["-r", f"s3:{ENDPOINT}/bucket/b/volumes/default/shop/data.1", "--cache-dir", f"{target}/cache"]
        run("restic", *repository, "--no-lock", "restore", "latest", "--target", target, env=environment)
        run("sync", "--file-system", target)
        targets.append(target)

    targets: list[str] = []
    Bucket.latency_seconds = options.latency_ms / 1000
    ours, theirs = [], []
    for _ in range(options.rounds):
        ours.append(timed(lambda: client("backups", "restore", "shop/data", "--yes")))
        # A restored volume is backed up at once, which would slow restic and delay the next restore.
        client("backups", "run", "shop/data")
        theirs.append(timed(restic))
        run("diff", "-r", str(volume), f"{targets[-1]}/data")

    for name, (seconds, requests) in ("nodectl", median(ours)), ("restic", median(theirs)):
        print(f"{options.files} files at {options.latency_ms} ms, {name}: {seconds:.1f} s, {requests} requests")
    print(f"nodectl takes {median(ours)[0] / median(theirs)[0]:.2f} times restic's time")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--files", type=int, default=50_000)
    parser.add_argument("--latency-ms", type=int, default=30)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    own_network()
    need("restic", "busybox")
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 9000), Bucket)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory(prefix="bench-") as home, nodectl() as (client, _, data):
        print(machine(), flush=True)
        measure(Path(home), client, Path(data), options)


if __name__ == "__main__":
    main()
