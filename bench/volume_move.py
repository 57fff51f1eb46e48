#!/usr/bin/env python3
"""A live move of a busy SQLite database beside two passes of rsync. Debian: rsync sqlite3 busybox-static.

Each request commits a row and rewrites a random page. The downtime is the longest wait for a response, and a plain
restart is measured in the same way. rsync copies between two local directories, once under load and once after it;
its downtime is the second pass with a sync. Every acknowledged row must be in the moved database.

  cargo build --release && bench/volume_move.py [--binary FILE] [--megabytes 500] [--files 50000]"""

import argparse
import http.client
import itertools
import os
import re
import shutil
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from cluster import Stage, stage
from common import busybox_archive, machine, need, own_network, run

MANIFEST = """app = "shop"
image = "shop:1"
[process.web]
port = 8080
memory = "256MB"
command = "trap exit TERM; httpd -f -p 8080 -h /data & wait"
volumes = ["data:/data"]
"""
COMMIT = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
/data/lib/ld-* --library-path /data/lib /data/lib/sqlite3 /data/db "BEGIN; INSERT INTO log VALUES ($QUERY_STRING);
UPDATE pages SET data = randomblob(4000) WHERE id = (SELECT abs(random()) % max(id) FROM pages); COMMIT" && echo ok
"""
IDS = itertools.count()


def parse_sizes(description: str) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--files", type=int, default=50_000)
    return parser.parse_args()


def deploy(nodes: Stage, manifest: str, home: str) -> None:
    others = [name for name in nodes.names() if name != home]
    Path(f"{nodes.data}/app.toml").write_text(manifest)
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/image.tar"))
    for name in others:
        nodes.at("node-1", "node", "cordon", name)
    nodes.at("node-1", "deploy", "-f", f"{nodes.data}/app.toml")
    for name in others:
        nodes.at("node-1", "node", "uncordon", name)


def volume_on(nodes: Stage, name: str) -> Path:
    return Path(f"{nodes.data}/nodes/{name}/volumes/default/shop/data.1/data")


def commit(row: int) -> bytes:
    connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=120)
    connection.request("GET", f"/cgi-bin/commit?{row}", headers={"Host": "shop.localhost"})
    body = connection.getresponse().read()
    connection.close()
    return body


def fill(volume: Path, megabytes: int, files: int) -> None:
    for name in ("lib", "cgi-bin", *(f"small/{number}" for number in range(250))):
        (volume / name).mkdir(parents=True)
    sqlite = str(shutil.which("sqlite3"))
    for path in (sqlite, *re.findall(r"/\S+", run("ldd", sqlite))):
        shutil.copy(path, volume / "lib")
    (volume / "cgi-bin/commit").write_text(COMMIT)
    (volume / "cgi-bin/commit").chmod(0o755)

    for number in range(files):
        (volume / f"small/{number % 250}/{number}").write_bytes(os.urandom(3000))
    tables = "CREATE TABLE log (id); CREATE TABLE pages (id INTEGER PRIMARY KEY, data)"
    rows = f"INSERT INTO pages SELECT value, randomblob(4000) FROM generate_series(1, {megabytes * 244})"
    run("sqlite3", f"{volume}/db", tables, rows)


def node_megabytes(nodes: Stage) -> float:
    """The private memory of the largest of the stage's processes."""
    sizes = [0]
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if f"{nodes.data}/nodes".encode() in (path / "cmdline").read_bytes():
                sizes.extend(map(int, re.findall(r"RssAnon:\s+(\d+)", (path / "status").read_text())))
        except OSError:
            continue
    return max(sizes) / 1000


def under_load(nodes: Stage, work: Callable[[], object]) -> tuple[float, float]:
    """Returns the longest wait and the peak memory, up to three seconds after `work`. No request may fail."""
    longest = memory = 0.0
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(work)
        rest = pool.submit(time.sleep, 3)
        while not rest.done():
            row = next(IDS)
            start = time.monotonic()
            body = commit(row)
            assert body == b"ok\n", body
            longest = max(longest, time.monotonic() - start)
            if row % 20 == 0:
                memory = max(memory, node_megabytes(nodes))
        result.result()
    return longest, memory


def main() -> None:
    options = parse_sizes(__doc__)
    own_network()
    need("rsync", "sqlite3", "busybox")

    with stage(2) as nodes:
        deploy(nodes, MANIFEST, "node-1")
        source = volume_on(nodes, "node-1")
        moved = volume_on(nodes, "node-2")
        fill(source, options.megabytes, options.files)

        def rsync() -> None:
            flags = ("-aHX", "--delete", "--inplace", "--no-whole-file", "--exclude=db-journal")
            run("rsync", *flags, f"{source}/", f"{nodes.data}/rsync")
            run("sync", "-f", nodes.data)

        under_load(nodes, rsync)
        start = time.monotonic()
        rsync()
        second_pass = time.monotonic() - start

        restart, before = under_load(nodes, lambda: nodes.at("node-1", "restart", "shop"))
        move, during = under_load(nodes, lambda: nodes.at("node-1", "volume", "move", "shop/data.1", "node-2"))
        verdict = run("sqlite3", f"{moved}/db", "PRAGMA integrity_check", "SELECT count(DISTINCT id) FROM log")
        assert verdict.split() == ["ok", str(next(IDS))], verdict
        run("diff", "-r", f"{moved}/small", f"{nodes.data}/rsync/small")

    print(machine())
    print(f"downtime beyond a restart of {restart:.2f} s: nodectl {move - restart:.2f} s (target: at most 2 s)")
    print(f"second pass of rsync: {second_pass:.2f} s")
    print(f"memory of a node: {before:.0f} MB before the move, {during:.0f} MB during it")


if __name__ == "__main__":
    main()
