#!/usr/bin/env python3
"""Backups of a volume beside restic, both into a directory. Debian: restic busybox-static.

Measures a first backup, the upload after 1 % of the data has changed, the memory of the node with its backup
process, and the pause of an app that keeps rewriting a large file. Both repositories are then restored with
restic and compared with the volume.

  cargo build --release && bench/backup.py [--binary FILE] [--megabytes 2000] [--hot-megabytes 500]"""

import argparse
import functools
import json
import os
import random
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from common import (
    answers,
    busybox_archive,
    machine,
    need,
    nodectl,
    own_network,
    run,
    until,
)

HTTP = "127.0.0.1:8080"
MEGABYTE = 1_000_000
FILE_MEGABYTES = 100
SMALL_FILES = 2000
# The change is spread over the large files in pieces of this size.
CHANGE_BYTES = 2 * MEGABYTE
WRITER = (
    "while :; do [ -e /data/hot ] && busybox dd if=/dev/urandom of=/data/hot bs=8k count=16 seek=$((RANDOM % 1000)) "
    "conv=notrunc 2>/dev/null; sleep 0.05; done & exec httpd -f -p 8080 -h /www"
)
MANIFEST = f"""app = "shop"
image = "shop:1"
[process.web]
port = 8080
memory = "1GB"
command = ["sh", "-c", {json.dumps(WRITER)}]
volumes = [{{ name = "data", path = "/data" }}]
"""


def content(size: int) -> bytes:
    """Compresses to about a half, like a database."""
    return os.urandom(size // 2).hex().encode()


def fill(volume: Path, megabytes: int) -> list[Path]:
    """Returns the large files."""
    for number in range(SMALL_FILES):
        path = volume / f"small/{number % 50}/{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content(random.randrange(200, 8000)))

    large = []
    for start in range(0, megabytes, FILE_MEGABYTES):
        large.append(volume / f"large-{start}")
        large[-1].write_bytes(content(min(FILE_MEGABYTES, megabytes - start) * MEGABYTE))
    return large


def change(files: list[Path], size: int) -> None:
    for start in range(0, size, CHANGE_BYTES):
        path, length = random.choice(files), min(CHANGE_BYTES, size - start)
        with path.open("r+b") as file:
            file.seek(random.randrange(max(1, path.stat().st_size - length)))
            file.write(content(length))


def size_of(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def private_bytes(pid: int) -> int:
    """Of a process and its backup processes. The binary's pages are shared, and so left out."""
    total = 0
    for path in Path("/proc").glob("[0-9]*/status"):
        try:
            status = dict(line.split(":\t", 1) for line in path.read_text().splitlines() if ":\t" in line)
        except OSError:
            continue
        is_job = status["Name"] in ("nodectl-backup", "restic") and int(status["PPid"]) == pid
        if is_job or int(status["Pid"]) == pid:
            total += int(status.get("RssAnon", "0").split()[0]) * 1024
    return total


def observe(work: Callable[[], object], sample: Callable[[], float], interval: float) -> tuple[float, float]:
    """The seconds that `work` took, and the largest sample meanwhile."""
    samples, done = [0.0], threading.Event()

    def watch() -> None:
        while not done.wait(interval):
            samples.append(sample())

    watcher = threading.Thread(target=watch)
    watcher.start()
    began = time.monotonic()
    try:
        work()
        return time.monotonic() - began, max(samples)
    finally:
        done.set()
        watcher.join()


def response_seconds() -> float:
    began = time.monotonic()
    return time.monotonic() - began if answers(HTTP, "shop.localhost", timeout=30) else float("inf")


def measure(home: Path, client: Callable[..., str], node: int, data: Path, options: argparse.Namespace) -> None:
    (home / "nodectl.toml").write_text(MANIFEST)
    client("image", "load", busybox_archive(str(home / "shop.tar")))
    client("deploy", "-f", str(home / "nodectl.toml"))
    client("backups", "set", "--store", str(home / "store"))
    until("the empty volume's backup", lambda: json.loads(client("backups", "ls", "-o", "json"))["backups"])

    volume = data / "volumes/default/shop/data.1/data"
    ours, theirs = home / "store/volumes/default/shop/data.1", home / "restic"
    environment = {**os.environ, "RESTIC_PASSWORD": client("backups", "password").strip()}

    def restic(repository: Path, *arguments: str) -> str:
        cache = ["--cache-dir", str(home / "cache")]
        return str(run("restic", *cache, "-r", str(repository), *arguments, env=environment, cwd=volume.parent))

    def back_up() -> dict[str, Any]:
        return dict(json.loads(client("backups", "run", "shop/data", "-o", "json"))["operations"][0]["backups"][0])

    restic(theirs, "init")
    large = fill(volume, options.megabytes)
    total = size_of(volume)
    contenders: list[tuple[str, Path, int, Callable[[], object]]] = [
        ("nodectl", ours, node, back_up),
        ("restic", theirs, os.getpid(), lambda: restic(theirs, "backup", "data")),
    ]

    idle = {pid: private_bytes(pid) for _, _, pid, _ in contenders}
    for title in ("first backup", "after a 1 % change"):
        for name, repository, pid, work in contenders:
            os.sync()
            before = size_of(repository)
            seconds, peak = observe(work, functools.partial(private_bytes, pid), 0.1)
            share = (size_of(repository) - before) / total
            memory = (peak - idle[pid]) / MEGABYTE
            print(f"{title}, {name}: {seconds:.1f} s, uploaded {share:.1%} of {total / MEGABYTE:.0f} MB, "
                  f"memory up by {memory:.0f} MB", flush=True)
        if title == "first backup":
            change(large, total // 100)

    for _, repository, _, _ in contenders:
        with tempfile.TemporaryDirectory(dir=home) as target:
            restic(repository, "restore", "latest", "--target", target)
            run("diff", "-r", str(volume), f"{target}/data")

    (volume / "hot.new").write_bytes(content(options.hot_megabytes * MEGABYTE))
    os.chown(volume / "hot.new", volume.stat().st_uid, volume.stat().st_gid)
    (volume / "hot.new").rename(volume / "hot")
    for _ in range(options.rounds):
        os.sync()
        seconds, slowest = observe(back_up, response_seconds, 0.01)
        tags = json.loads(restic(ours, "snapshots", "--json"))[-1]["tags"]
        facts = ", ".join(tag for tag in tags if tag.startswith(("consistency", "pause")))
        print(f"while {options.hot_megabytes} MB are being written: {seconds:.1f} s, {facts}, "
              f"slowest response {slowest * 1000:.0f} ms", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=2000, help="size of the volume")
    parser.add_argument("--hot-megabytes", type=int, default=500, help="size of the file that keeps changing")
    parser.add_argument("--rounds", type=int, default=3, help="backups while it changes")
    options = parser.parse_args()

    own_network()
    need("restic", "busybox")
    with tempfile.TemporaryDirectory(prefix="bench-") as home, nodectl(HTTP) as (client, node, data):
        print(machine(), "on", run("findmnt", "-no", "FSTYPE", "-T", data).strip(), flush=True)
        measure(Path(home), client, node.pid, Path(data), options)


if __name__ == "__main__":
    main()
