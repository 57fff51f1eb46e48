#!/usr/bin/env python3
"""Runs examples/company on three nodes, cuts the power of each in turn while orders arrive, and counts lost jobs.

Usage: main.py BINARY. Needs root, Node.js, the Valkey of .ci/install, and Debian's postgresql, pgbouncer and prometheus."""

import contextlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable
from pathlib import Path
from typing import Any

import customers
import stand_ins
from customers import Orders

if len(sys.argv) < 2:
    sys.exit(__doc__)
os.environ.update(NODECTL=os.path.abspath(sys.argv[1]), NODECTL_NO_DOCKER_HUB="1")
sys.path.append(str(stand_ins.ROOT / "bench"))

from cluster import Stage, stage
from common import Failed

PATIENCE_SECONDS = 300
# Valkey replicates asynchronously, so a power cut may lose the jobs of this last moment.
LOSS_SECONDS_MAX = 1
# Longer than a failover, and than the timeout of an order that it has delayed.
OUTAGE_SECONDS = 20
# Orders that are placed at once before each cut, so that the queue holds jobs.
BACKLOG = 50
PLATFORM = ("--tenant", "platform")


def eventually(what: str, check: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            if check():
                return
            last = "it is not so"
        except Failed as error:
            last = str(error)
        if time.monotonic() > deadline:
            raise Failed(f"gave up waiting for {what}: {last}")
        time.sleep(2)


class Company:
    def __init__(self, nodes: Stage) -> None:
        self.nodes = nodes
        # The node that takes the commands.
        self.server = "node-1"

    def run(self, *words: str | Path) -> str:
        return self.nodes.at(self.server, *map(str, words))

    def json(self, *words: str) -> Any:
        return json.loads(self.run(*words, "-o", "json"))

    def deploy(self) -> None:
        """Runs the commands of the example's README."""
        blocks = re.findall(r"```sh\n(.*?)```", (stand_ins.COMPANY / "README.md").read_text(), re.DOTALL)
        prelude = f'nodectl() {{ "$NODECTL" "$@"; }}; export NODECTL_ADDR=unix://{self.nodes.socket(self.server)}\n'
        for tenant, archives, commands in [
            ("default", stand_ins.of_company, blocks[0]),
            ("platform", stand_ins.of_monitoring, blocks[1]),
        ]:
            with tempfile.TemporaryDirectory() as work:
                for archive in archives(Path(work)):
                    self.run("--tenant", tenant, "image", "load", archive)
            shell = ["bash", "-e", "-o", "pipefail", "-c", prelude + commands]
            subprocess.run(shell, cwd=stand_ins.COMPANY, stdin=subprocess.DEVNULL, check=True)

    def is_whole(self) -> bool:
        databases = all(self.json("db", "show", name)["state"] == "ready" for name in ("main", "queue"))
        processes = [process for app in self.json("status")["apps"] for process in app["processes"]]
        return databases and all(process["ready"] >= process["wanted"] for process in processes)

    def workers(self) -> int:
        processes = self.json("status", "shop")["apps"][0]["processes"]
        return next(process["ready"] for process in processes if process["process"] == "worker")

    def unfinished_jobs(self) -> int:
        # One script, so that no job moves between the lists meanwhile.
        count = "redis.call('llen', KEYS[1]) + redis.call('llen', KEYS[2]) + redis.call('zcard', KEYS[3])"
        keys = [f"bull:orders:{state}" for state in ("wait", "active", "delayed")]
        return int(self.run("db", "connect", "queue", "EVAL", f"return {count}", "3", *keys))

    def shipments(self) -> dict[str, int]:
        """How often each order was delivered to a worker that recorded it."""
        rows = self.run("db", "connect", "main", "-Atc", "SELECT id, deliveries FROM shipments")
        return {job: int(count) for job, count in (row.split("|") for row in rows.split())}

    def move_primary(self, database: str, node: str) -> None:
        members = self.json("db", "show", database)["members"]
        if not any(member["role"] == "primary" and member["node"] == node for member in members):
            self.run("db", "switchover", database, "--to", node)

    def sum_of(self, series: str) -> float:
        """Of the last scrape. A Prometheus that has lost its power would repeat older samples for minutes."""
        expression = f"sum(last_over_time({series}[20s]))"
        url = f"http://127.0.0.1:9090/api/v1/query?query={urllib.parse.quote(expression)}"
        result = json.loads(self.run(*PLATFORM, "exec", "prometheus", "--", "wget", "-qO-", url))["data"]["result"]
        return float(result[0]["value"][1]) if result else 0

    def has_whole_trace(self, since: float) -> bool:
        """Whether the collector has lately had a span of the shop whose parent is a root span, the proxy's."""
        output = self.run(*PLATFORM, "logs", "otel", "--since", f"{int(time.monotonic() - since) + 1}s")
        spans = re.findall(r"Parent ID +: *(\w*).*\n.* ID +: (\w+).*\n.*Name +: (.*)", output)
        roots = {span for parent, span, _ in spans if not parent}
        return any(name == "order" and parent in roots for parent, _, name in spans)

    def verify(self) -> None:
        """Every part of the system works. Orders must be arriving."""
        start = time.monotonic()
        shipped = customers.next_shipment()
        assert shipped in self.shipments(), f"the WebSocket announced {shipped}, which Postgres lacks"
        assert customers.order("anvil") == (404, "no such item\n")

        eventually("Prometheus to scrape the nodes", lambda: self.sum_of('up{app=""}') == 3)
        eventually("Prometheus to scrape the shop", lambda: self.sum_of('up{app="shop"}') == 2)
        eventually("the shop's own metric", lambda: self.sum_of("shop_orders_total") > 0)
        eventually("a trace with its root", lambda: self.has_whole_trace(start))

    def cut_power(self, node: str, orders: Orders) -> float:
        """Loses the node with both primaries, and brings it back. Returns the time of the cut."""
        self.server = next(other for other in self.nodes.names() if other != node)
        for database in "main", "queue":
            self.move_primary(database, node)
        eventually("the switchovers", self.is_whole)
        for _ in range(BACKLOG):
            orders.place()
        queued = self.unfinished_jobs()

        cut_at = self.nodes.lose(node, silently=True)
        time.sleep(OUTAGE_SECONDS)
        outage_at = time.monotonic()
        eventually("orders without the node", lambda: orders.accepted_since(outage_at))
        eventually("Postgres without the node", self.shipments)
        shipped = len(self.shipments())
        eventually("shipments without the node", lambda: len(self.shipments()) > shipped)

        self.nodes.regain(node)
        eventually(f"the return of {node}", self.is_whole)
        pause = max(later - earlier for earlier, later in itertools.pairwise(orders.accepted_since(cut_at - 1)))
        failures = dict(orders.failures_since(cut_at)) or "none"
        print(f"ok: {node}, with {queued} jobs queued; longest pause {pause:.1f} s; failed: {failures}", flush=True)
        assert queued > 0, "the cut has put no job at risk"
        return cut_at


def scenario(company: Company) -> None:
    company.deploy()
    assert company.workers() == 1
    with Orders() as orders:
        eventually("three workers", lambda: company.workers() >= 3)
        company.verify()
        assert not orders.failed, orders.failures_since(0)
        print("ok: deployed, and scaled up", flush=True)
        cuts = [company.cut_power(node, orders) for node in company.nodes.names()]

    eventually("an empty queue", lambda: company.unfinished_jobs() == 0)
    shipments = company.shipments()
    lost = {job: at for job, at in orders.accepted.items() if job not in shipments}
    repeated = sum(count > 1 for count in shipments.values())
    counts = f"{len(orders.accepted)} accepted, {len(orders.failed)} failed, {len(lost)} lost, {repeated} recorded twice"
    print(f"orders: {counts}", flush=True)
    unexplained = [job for job, at in lost.items() if all(abs(at - cut) > LOSS_SECONDS_MAX for cut in cuts)]
    assert not unexplained, f"jobs from outside the last second before a cut were lost: {unexplained}"

    # At this rate, the queue stays short.
    with Orders(per_second=1):
        company.verify()
        print("ok: everything works again", flush=True)
        eventually("one worker", lambda: company.workers() == 1)
    eventually("the workers' clean exits", lambda: "finished its orders" in company.run("logs", "shop", "--since", "2m"))
    print("ok: scaled down")


def main() -> None:
    if sys.argv[2:] != ["isolated"]:
        stand_ins.install()
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-B", __file__, sys.argv[1], "isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    with stage(3) as nodes:
        company = Company(nodes)
        try:
            scenario(company)
        except Exception:
            for words in ["status"], ["why", "shop"], ["db", "show", "queue"], ["logs", "shop", "-n", "50"]:
                with contextlib.suppress(Failed):
                    print(company.run(*words))
            raise


if __name__ == "__main__":
    main()
