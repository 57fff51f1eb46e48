#!/usr/bin/env python3
"""Measures what tenants cost: on a write, on an internal request, and on `status`.

The cases of each comparison take turns in random order, and each figure is a median. --baseline names a build
without roles and the audit log, whose writes are measured in the same run.

  cargo build --release && bench/tenants.py [--binary FILE] [--baseline FILE] [--rounds 5]

Takes about two minutes. Needs root, busybox-static, wrk and nsenter.
"""

import argparse
import contextlib
import http.client
import itertools
import json
import random
import re
import signal
import ssl
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

import common

CALLS_PER_ROUND = 200
SERIAL = itertools.count()


class Cluster:
    """A single node, with its command line and its JSON API."""

    def __init__(self, binary: str, port: int, folder: Path, pid: int) -> None:
        self.binary, self.port, self.folder, self.pid = binary, port, folder, pid

    def run(self, *words: str) -> str:
        return str(common.run(self.binary, f"--addr=unix://{self.folder}/data/api.sock", *words))

    def deploy(self, manifest: str, *flags: str) -> None:
        (self.folder / "app.toml").write_text(manifest)
        self.run("deploy", "-f", f"{self.folder}/app.toml", *flags)

    def client(self, *flags: str) -> Callable[[str, object], None]:
        """Calls the API over one connection, with a new token."""
        rights = flags or ("--role=administrator",)
        token = re.findall(r"nodectl1-\S+", self.run("user", "token", "add", "--kind=operator", *rights))[0]
        context = ssl.create_default_context(cafile=self.folder / "data/keys/authority.pem")
        context.check_hostname = False
        connection = http.client.HTTPSConnection("127.0.0.1", self.port, context=context)

        def call(method: str, message: object) -> None:
            headers = {"Authorization": f"Bearer {token}"}
            connection.request("POST", f"/api/v1/{method}", json.dumps(message).encode(), headers)
            response = connection.getresponse()
            body = response.read()
            if response.status != 200:
                raise common.Failed(body.decode())

        return call


@contextlib.contextmanager
def cluster(binary: str, port: int) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as folder:
        ports = {"listen": port, "advertise": port, "hop": port + 1, "http": port + 2, "https": port + 3}
        addresses = [f"--{flag}=127.0.0.1:{number}" for flag, number in ports.items()]
        command = [binary, "init", f"--data-dir={folder}/data", *addresses]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
            try:
                if not any(line.startswith("ready") for line in node.stdout or []):
                    raise SystemExit("the node did not start")
                yield Cluster(binary, port, Path(folder), node.pid)
            finally:
                node.send_signal(signal.SIGINT)
                node.communicate()


def compare(title: str, cases: dict[str, Callable[[], float]], rounds: int) -> None:
    results: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(rounds):
        for name in random.sample(list(cases), len(cases)):
            results[name].append(cases[name]())
    medians = [median(values) for values in results.values()]
    print(title)
    for name, value in zip(cases, medians):
        print(f"  {name}: {value:.1f} ({value / medians[0]:.2f}x)", flush=True)


def elapsed_us(action: Callable[[], None]) -> float:
    start = time.perf_counter()
    action()
    return (time.perf_counter() - start) * 1e6


def write_us(call: Callable[[str, object], None]) -> float:
    return elapsed_us(lambda: call("Config/Change", {"key": {"set": "bench"}, "set": {"N": str(next(SERIAL))}}))


def compare_writes(baseline: str | None, calls: int) -> None:
    """Each case has a new node of its own, so that none finds its node warmed up by another."""
    with contextlib.ExitStack() as stack:
        clients = {"baseline": stack.enter_context(cluster(baseline, 7600)).client()} if baseline else {}
        clients["administrator"] = stack.enter_context(cluster(common.NODECTL, 7700)).client()
        node = stack.enter_context(cluster(common.NODECTL, 7800))
        node.run("tenant", "add", "team")
        clients["deployer"] = node.client("--tenant=team", "--role=deployer")
        compare("Write, µs", {name: partial(write_us, call) for name, call in clients.items()}, calls)


def compare_status(small: Cluster, large: Cluster, calls: int) -> None:
    """Every tenant has an app; only the measured tenant's has an instance."""
    cases: dict[str, Callable[[], float]] = {}
    for node, count in (small, 10), (large, 1000):
        call = node.client()
        image = common.busybox_archive(f"{node.folder}/image.tar")
        for number in range(count):
            tenant = f"t{number}"
            call("Tenants/Create", {"name": tenant})
            node.run("image", "load", image, f"--tenant={tenant}")
            text = f"app = 'shop'\nimage = 'shop:1'\n[process.web]\nport = 8080\ncount = {int(number == 0)}\n"
            call("Apps/Deploy", {"tenant": tenant, "manifest": {"text": text}})
    for node, count in (small, 10), (large, 1000):
        status = partial(node.client("--tenant=t0", "--role=viewer"), "Apps/Status", {})
        cases[f"{count} tenants"] = partial(elapsed_us, status)
    compare("Status of one tenant, µs", cases, calls)


def compare_requests(node: Cluster, rounds: int) -> None:
    """wrk runs in the caller's network namespace. The figure is the proxy's CPU time."""
    node.run("image", "load", f"{node.folder}/image.tar")
    node.deploy("app = 'api'\nimage = 'shop:1'\n[process.web]\nport = 8080\n")
    node.deploy("app = 'caller'\nimage = 'shop:1'\ndepends_on = ['api']\n[process.idle]\ncommand = ['sleep', '987']\n")
    caller = common.run("pgrep", "-nxf", "sleep 987").strip()
    proxy = common.run("pgrep", "-P", str(node.pid), "-f", "proxy").split()[0]
    answer = node.run("exec", "caller", "--", "busybox", "nslookup", "-type=a", "api.internal")
    url = f"http://{re.findall(r'240[.0-9]+', answer)[0]}/"

    def cpu_us() -> float:
        return sum(int(stat.read_text().split()[0]) for stat in Path(f"/proc/{proxy}").glob("task/*/schedstat")) / 1000

    def request_us(callers: str) -> float:
        node.run("network", "set", "--callers", callers)
        before = cpu_us()
        output = common.run("nsenter", "-n", "-t", caller, "wrk", "-t1", "-c4", "-d2s", "-H", "Host: api.internal", url)
        if "Non-2xx" in output:
            raise common.Failed(output)
        return (cpu_us() - before) / int(re.findall(r"(\d+) requests in", output)[0])

    cases = {"no policy": "tenant", "declared callers only": "declared"}
    compare("Internal request, µs", {name: partial(request_us, callers) for name, callers in cases.items()}, rounds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox", "wrk", "nsenter", "pgrep")
    print(common.machine())
    with cluster(common.NODECTL, 7400) as small:
        with cluster(common.NODECTL, 7500) as large:
            compare_status(small, large, args.rounds * CALLS_PER_ROUND)
        compare_writes(args.baseline, args.rounds * CALLS_PER_ROUND)
        compare_requests(small, args.rounds)


if __name__ == "__main__":
    main()
