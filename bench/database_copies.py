#!/usr/bin/env python3
"""Forks of a Postgres database on XFS, and the commits lost with a whole cluster. Debian: postgresql xfsprogs busybox-static.

- fork: from the command until the copy has answered a query. The peer is pg_basebackup and pg_ctl start, in the
  original's container and on the same file system.
- loss: a client commits ten rows a second until every process of the cluster is killed, at a random moment. The figure
  is the time from the last row that `restore --from` brings back to the last acknowledged one.

Every copy must have the original's rows, and a restore must have no hole.

  cargo build --release && bench/database_copies.py [--binary FILE] [--megabytes 1000] [--rounds 3]"""

import argparse
import contextlib
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from common import NODECTL, ROOT, Failed, machine, median, need, own_network, run, until

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/missing"))
ADDRESSES = ["--listen", "127.0.0.1:7400", "--hop", "127.0.0.1:7401", "--http", "127.0.0.1:8080"]
SOCKETS = "/var/run/postgresql"
MEGABYTES_PER_SCALE = 15.7
CHECKSUM = "select count(*), sum(aid::bigint * (abalance + 1)) from pgbench_accounts"
UPLOAD_SECONDS = 15
WRITER = """while :; do echo "insert into rows default values returning n, extract(epoch from clock_timestamp());
select pg_sleep(0.1);"; done"""


class Node:
    """A one-node cluster in a PID namespace of its own, so that one signal cuts its power."""

    def __init__(self, data: Path, *arguments: str) -> None:
        self.data = data
        self.environment = {**os.environ, "NODECTL_ADDR": f"unix://{data}/api.sock"}
        log = data.with_suffix(".log")
        isolated = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", '"$@" & wait', "sh"]
        with log.open("w") as output:
            command = [*isolated, NODECTL, *arguments, "--data-dir", str(data), *ADDRESSES]
            self.process = subprocess.Popen(command, stdout=output, stderr=output)
        until("the node", lambda: "ready: " in log.read_text() or self.process.poll() is not None)
        if self.process.poll() is not None:
            sys.exit(log.read_text())

    def run(self, *arguments: str) -> str:
        return str(run(NODECTL, *arguments, env=self.environment))

    def query(self, database: str, sql: str) -> str:
        return self.run("db", "connect", database, "-Atc", sql).strip()

    def await_status(self, wanted: str, *arguments: str) -> None:
        def has_it() -> bool:
            time.sleep(0.2)
            with contextlib.suppress(Failed):
                return wanted in " ".join(self.run(*arguments).split())
            return False

        until(wanted, has_it, 600)

    def cut_power(self) -> None:
        self.process.kill()
        self.process.wait()
        time.sleep(1)
        tag = (self.data / "identity").read_text().split("node ")[1][:6]
        subprocess.run(["find", "/sys/fs/cgroup", "-depth", "-type", "d", "-path", f"*/nodectl-{tag}*", "-delete"], check=False)


@contextlib.contextmanager
def powered(data: Path, *arguments: str) -> Iterator[Node]:
    node = Node(data, *arguments)
    try:
        yield node
    finally:
        node.cut_power()


@contextlib.contextmanager
def cluster(home: Path, image: Path) -> Iterator[Node]:
    home.mkdir()
    with powered(home / "first", "init", "--recovery-key-file", str(home / "key")) as node:
        node.run("image", "load", str(image))
        node.run("db", "add", "postgres", "main", "--image", "postgres:test")
        yield node


@contextlib.contextmanager
def xfs(home: Path, megabytes: int) -> Iterator[Path]:
    image, mount = home / "xfs.img", home / "xfs"
    mount.mkdir()
    run("truncate", "-s", f"{megabytes}M", str(image))
    run("mkfs.xfs", "-q", str(image))
    run("mount", "-o", "loop", str(image), str(mount))
    try:
        yield mount
    finally:
        run("umount", "--lazy", str(mount))


def measure_forks(node: Node, megabytes: int, rounds: int) -> None:
    def inside(script: str) -> str:
        return node.run("exec", "main", "--", "sh", "-ec", f"export PGHOST={SOCKETS} PGUSER=postgres; {script}").strip()

    inside(f"pgbench -U app -iq -s {max(1, round(megabytes / MEGABYTES_PER_SCALE))} app; psql -c checkpoint")
    size = int(node.query("main", "select pg_database_size('app')")) / 1e6
    ours, theirs = [], []
    for _ in range(rounds):
        inside("pgbench -U app -n -t 200 app")
        expected = node.query("main", CHECKSUM)
        os.sync()

        began = time.monotonic()
        node.run("db", "fork", "main", "copy")
        node.query("copy", "select 1")
        ours.append(time.monotonic() - began)
        found = [node.query("copy", CHECKSUM)]
        node.run("db", "rm", "copy", "--purge")

        began = time.monotonic()
        inside("cd /var/lib/postgresql; pg_basebackup -D peer -c fast; pg_ctl start -D peer -l /dev/null -o '-p 5440'")
        inside("psql -p 5440 -c 'select 1'")
        theirs.append(time.monotonic() - began)
        found.append(inside(f'psql -p 5440 -Atc "{CHECKSUM}" app'))
        inside("cd /var/lib/postgresql; pg_ctl stop -D peer -m immediate; rm -r peer")
        if found != [expected, expected]:
            sys.exit(f"a copy differs: {found}, not {expected}")

    if "by reflink" not in node.run("events"):
        sys.exit("the fork was not a reflink")
    print(f"fork of {size:.0f} MB: nodectl {median(ours):.1f} s, pg_basebackup {median(theirs):.1f} s", flush=True)


def lost_seconds(home: Path, image: Path) -> float:
    store, log = home / "store", home / "acknowledged"
    with cluster(home, image) as node:
        node.query("main", "create table rows (n serial)")
        node.run("backups", "set", "--store", str(store))
        node.await_status("restorable from", "db", "show", "main")
        node.await_status("cluster ok", "backups", "show")
        with log.open("w") as output:
            script = f'{WRITER} | "$0" db connect main -qAt'
            writer = subprocess.Popen(["sh", "-c", script, NODECTL], env=node.environment, stdout=output, stderr=subprocess.DEVNULL)
        time.sleep(UPLOAD_SECONDS * (1 + random.random()))
    writer.wait()

    acknowledged = dict(line.split("|") for line in log.read_text().splitlines() if "|" in line)
    restore = ["cluster", "restore", "--take-over", "--from", str(store)]
    restore += ["--recovery-key-file", str(home / "key")]
    with powered(home / "second", *restore) as node:
        node.await_status(" ready", "db", "show", "main")
        count, last = node.query("main", "select count(*), max(n) from rows").split("|")
    if count != last:
        sys.exit(f"the restore has {count} rows up to row {last}")
    end = max(map(float, acknowledged.values()))
    return end - float(acknowledged.get(last, end))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the database that is forked")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()

    own_network()
    need("mkfs.xfs", "busybox", str(POSTGRES / "postgres"))
    print(machine(), flush=True)
    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        home = Path(name)
        image = home / "postgres.tar"
        run("sh", str(ROOT / "tests/cluster/postgres-image.sh"), str(image), "postgres:test", str(POSTGRES))

        with xfs(home, 5 * options.megabytes + 8000) as mount, cluster(mount / "forks", image) as node:
            measure_forks(node, options.megabytes, options.rounds)
        losses = [lost_seconds(home / f"loss-{number}", image) for number in range(options.rounds)]
        print(f"commits lost with the cluster: median {median(losses):.1f} s, worst {max(losses):.1f} s")


if __name__ == "__main__":
    main()
