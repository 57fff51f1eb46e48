#!/usr/bin/env python3
"""Failover of a three-member Postgres beside Patroni with etcd. Debian: postgresql patroni etcd-server busybox-static.

Both sides run this machine's Postgres with synchronous replication to one of two standbys, and keep their default
timing. A client connects and commits one row, again and again; the figure is its longest pause between two commits.

- loss: our primary's machine is cut off and then killed; of Patroni's primary, Patroni and Postgres get kill -9
- switchover: `db switchover`, and `patronictl switchover`

Every acknowledged row must be in the table afterwards.

  cargo build --release && bench/database_failover.py [--binary FILE] [--rounds 5]"""

import argparse
import contextlib
import functools
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol

from cluster import DISK, Stage, end, etcd, stage
from common import ROOT, Failed, machine, median, need, own_network, run, until

POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/missing"))
PORTS = {"p1": 5441, "p2": 5442, "p3": 5443}
IDS = itertools.count()


class Side(Protocol):
    def client(self, near_primary: bool) -> tuple[list[str], str]:
        """The prefix of a client's command, and its connection string."""

    def wait_until_whole(self) -> None: ...

    def lose_primary(self) -> Callable[[], None]:
        """Returns the repair."""

    def switch_over(self) -> None: ...


class Ours:
    def __init__(self, nodes: Stage) -> None:
        self.nodes = nodes
        archive = f"{nodes.data}/postgres.tar"
        run("sh", str(ROOT / "tests/cluster/postgres-image.sh"), archive, "postgres:test", str(POSTGRES))
        self.run("image", "load", archive)
        self.run("db", "add", "postgres", "main", "--members", "3", "--image", "postgres:test", "--memory", "1GB")
        address = json.loads(self.run("status", "main", "-o", "json"))["apps"][0]["internal"]["address"]
        self.url = self.run("db", "url", "main", "--host", address).strip()

    def run(self, *words: str) -> str:
        return self.nodes.at("node-1", *words)

    def status(self) -> Any:
        return json.loads(self.run("db", "show", "main", "-o", "json"))

    def node_of(self, role: str) -> str:
        return next(member["node"] for member in self.status()["members"] if member["role"] == role)

    def client(self, near_primary: bool) -> tuple[list[str], str]:
        node = self.node_of("primary" if near_primary else "standby")
        identity = Path(self.nodes.data, "nodes", node, "identity").read_text()
        group = "nodectl-" + identity.split("node ")[1][:6]
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if group in (process / "cgroup").read_text() and b"database-member" in (process / "cmdline").read_bytes():
                    return ["nsenter", "-t", process.name, "-n"], self.url
        sys.exit(f"no member runs on {node}")

    def wait_until_whole(self) -> None:
        until("three members", patiently(lambda: self.status()["state"] == "ready"), 300)

    def lose_primary(self) -> Callable[[], None]:
        node = self.node_of("primary")
        self.nodes.lose(node, silently=True)
        return functools.partial(self.nodes.regain, node)

    def switch_over(self) -> None:
        self.run("db", "switchover", "main")


class Patroni:
    def __init__(self, folder: Path, etcd_hosts: str) -> None:
        self.folder = folder
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        for name, port in PORTS.items():
            (folder / f"{name}.yml").write_text(json.dumps(self.config(name, port, etcd_hosts)))
        shutil.chown(folder, "postgres")

    def config(self, name: str, port: int, etcd_hosts: str) -> dict[str, Any]:
        parameters = {"shared_buffers": "250MB", "wal_log_hints": "on"}
        dcs = {"synchronous_mode": True, "synchronous_mode_strict": True}
        return {
            "scope": "bench",
            "name": name,
            "restapi": {"listen": f"127.0.0.1:{port + 3000}", "connect_address": f"127.0.0.1:{port + 3000}"},
            "etcd3": {"hosts": etcd_hosts},
            "bootstrap": {
                "dcs": {**dcs, "postgresql": {"use_pg_rewind": True, "parameters": parameters}},
                "initdb": ["data-checksums"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{port}",
                "connect_address": f"127.0.0.1:{port}",
                "data_dir": str(self.folder / name),
                "bin_dir": str(POSTGRES),
                "pgpass": str(self.folder / f"{name}.pgpass"),
                "parameters": {"unix_socket_directories": str(self.folder)},
                "pg_hba": ["local all all trust", "host all all all trust", "host replication all all trust"],
                "authentication": {
                    "superuser": {"username": "postgres", "password": "bench"},
                    "replication": {"username": "replicator", "password": "bench"},
                },
            },
        }

    def start(self, name: str) -> None:
        with open(self.folder / f"{name}.log", "a") as log:
            command = ["patroni", str(self.folder / f"{name}.yml")]
            self.processes[name] = subprocess.Popen(command, user="postgres", cwd=self.folder, stdout=log, stderr=log)

    def control(self, *words: str) -> str:
        return run("patronictl", "-c", str(self.folder / "p1.yml"), *words)

    def members(self, role: str) -> list[str]:
        members = json.loads(self.control("list", "-f", "json"))
        return [it["Member"] for it in members if it["Role"] == role and it["State"] in ("running", "streaming")]

    def client(self, near_primary: bool) -> tuple[list[str], str]:
        ports = [PORTS[self.members("Leader")[0]]] if near_primary else PORTS.values()
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        return [], f"postgresql://postgres@{hosts}/postgres?target_session_attrs=read-write&sslmode=disable"

    def wait_until_whole(self) -> None:
        roles = ("Leader", "Sync Standby", "Replica")
        until("Patroni's three members", patiently(lambda: all(map(self.members, roles))), 300)

    def lose_primary(self) -> Callable[[], None]:
        name = self.members("Leader")[0]
        postmaster = (self.folder / name / "postmaster.pid").read_text().split()[0]
        children = Path(f"/proc/{postmaster}/task/{postmaster}/children").read_text().split()
        self.processes[name].kill()
        for pid in [postmaster, *children]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)
        self.processes[name].wait()
        return functools.partial(self.start, name)

    def switch_over(self) -> None:
        leader, candidate = self.members("Leader")[0], self.members("Sync Standby")[0]
        self.control("switchover", "--leader", leader, "--candidate", candidate, "--force")


@contextlib.contextmanager
def patroni() -> Iterator[Patroni]:
    with etcd(3) as store, tempfile.TemporaryDirectory(prefix="bench-patroni-", dir=DISK) as folder:
        cluster = Patroni(Path(folder), ",".join(f"127.0.0.1:{store.port(name)}" for name in store.names))
        try:
            for name in PORTS:
                cluster.start(name)
            yield cluster
        finally:
            for process in cluster.processes.values():
                end(process)


def patiently(check: Callable[[], bool]) -> Callable[[], bool]:
    def slow_check() -> bool:
        time.sleep(0.5)
        with contextlib.suppress(Failed):
            return check()
        return False

    return slow_check


def sql(side: Side, statement: str) -> str:
    prefix, url = side.client(near_primary=True)
    return run(*prefix, str(POSTGRES / "psql"), url, "-Atc", statement)


def longest_pause(side: Side, disturb: Callable[[], Callable[[], None] | None]) -> float:
    side.wait_until_whole()
    prefix, url = side.client(near_primary=False)
    commits: list[tuple[float, float, int]] = []
    stop = threading.Event()

    def write() -> None:
        while not stop.wait(0.02):
            row, sent_at = next(IDS), time.monotonic()
            insert = [*prefix, str(POSTGRES / "psql"), url, "-c", f"INSERT INTO commits VALUES ({row})"]
            if subprocess.run(insert, capture_output=True, check=False).returncode == 0:
                commits.append((sent_at, time.monotonic(), row))

    writer = threading.Thread(target=write, daemon=True)
    writer.start()
    until("the first commits", lambda: len(commits) >= 10)
    repair = disturb()
    disturbed_at = time.monotonic()
    until("commits after the change", lambda: commits[-10][0] > disturbed_at)
    stop.set()
    writer.join()

    if repair:
        repair()
    side.wait_until_whole()
    lost = {row for _, _, row in commits} - set(map(int, sql(side, "SELECT id FROM commits").split()))
    if lost:
        sys.exit(f"acknowledged rows are lost: {sorted(lost)}")
    return max(later[1] - earlier[1] for earlier, later in itertools.pairwise(commits))


def measure(side: Side, options: argparse.Namespace) -> dict[str, list[float]]:
    side.wait_until_whole()
    sql(side, "CREATE TABLE commits (id bigint PRIMARY KEY)")
    return {
        "switchover": [longest_pause(side, side.switch_over) for _ in range(options.rounds)],
        "loss": [longest_pause(side, side.lose_primary) for _ in range(options.rounds)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="losses and switchovers on each side")
    options = parser.parse_args()
    own_network()
    need("patroni", "patronictl", "etcd", "busybox", str(POSTGRES / "postgres"))

    with stage(3) as nodes:
        ours = measure(Ours(nodes), options)
    with patroni() as cluster:
        theirs = measure(cluster, options)

    print(machine())
    print(f"{run(str(POSTGRES / 'postgres'), '--version').strip()}, {run('patroni', '--version').strip()}")
    for what, target in (("loss", "8 s and 0.3×"), ("switchover", "2 s")):
        figures = [f"median {median(it[what]):.2f} s, longest {max(it[what]):.2f} s" for it in (ours, theirs)]
        ratio = median(ours[what]) / median(theirs[what])
        print(f"{what}: nodectl {figures[0]}; Patroni {figures[1]}; {ratio:.2f}× (target: at most {target})")


if __name__ == "__main__":
    main()
