#!/usr/bin/env python3
"""Time until a floating address answers again after its holder is cut off, beside keepalived with its defaults.

Both addresses are on the same node of three and lead to the same proxy. The node's cable is pulled, which the
others cannot tell from a power cut. --binary FILE selects nodectl. Debian: keepalived busybox-static.
"""

import argparse
import contextlib
import functools
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from common import (
    NODECTL,
    answers,
    busybox_archive,
    machine,
    median,
    need,
    own_network,
    run,
    until,
)

MANIFEST = 'app = "shop"\nimage = "shop:1"\n[process.web]\nport = 8080\ncount = 3\n'
VRRP = "vrrp_instance web {{\ninterface eth0\nvirtual_router_id 51\npriority {}\nvirtual_ipaddress {{\n{}/32\n}}\n}}\n"

Machine = dict[str, Any]


def inside(node: Machine) -> list[str]:
    return ["nsenter", f"--net=/proc/{node['process']}/ns/net"]


def holds(node: Machine, address: str) -> bool:
    return f" {address}/" in run(*inside(node), "ip", "-o", "address")


def serves(address: str) -> bool:
    return bool(answers(f"{address}:80", "shop.localhost", timeout=0.1))


@contextlib.contextmanager
def keepalived(nodes: list[Machine], master: Machine, address: str, directory: Path) -> Iterator[None]:
    daemons = []
    for node in nodes:
        stem = directory / node["name"]
        stem.write_text(VRRP.format(150 if node is master else 100, address))
        files = ["-f", str(stem), "-p", f"{stem}.pid", "-r", f"{stem}.vrrp.pid"]
        daemons.append(subprocess.Popen([*inside(node), "keepalived", "--dont-fork", "--vrrp", "--no-syslog", *files]))
    try:
        until("keepalived's master", lambda: holds(master, address) and serves(address))
        # Let it repeat its announcements, and the backups hear it.
        time.sleep(6)
        yield
    finally:
        for daemon in daemons:
            daemon.terminate()
            daemon.wait()


def outage(cut_at: float, address: str) -> float:
    until(f"an answer at {address}", functools.partial(serves, address))
    return time.monotonic() - cut_at


def measure(data: str, directory: Path, rounds: int) -> list[tuple[float, float]]:
    def client(*words: str) -> str:
        return str(run("env", f"NODECTL_ADDR=unix://{data}/api.sock", NODECTL, *words))

    busybox_archive(str(directory / "shop.tar"))
    (directory / "shop.toml").write_text(MANIFEST)
    client("image", "load", str(directory / "shop.tar"))
    client("deploy", "-f", str(directory / "shop.toml"))
    nodes: list[Machine] = json.loads(client("cluster", "chaos", "ls", "-o", "json"))["machines"]
    ours, theirs = (f"{nodes[0]['address'].rsplit('.', 1)[0]}.{host}" for host in (200, 201))
    client("ingress", "address", "add", f"{ours}/24")

    results = []
    for _ in range(rounds):
        until("one holder", lambda: sum(holds(node, ours) for node in nodes) == 1 and serves(ours))
        holder = next(node for node in nodes if holds(node, ours))
        cable = json.loads(run(*inside(holder), "ip", "-j", "link", "show", "eth0"))[0]["link_index"]
        name = next(link["ifname"] for link in json.loads(run("ip", "-j", "link")) if link["ifindex"] == cable)
        with keepalived(nodes, holder, theirs, directory), ThreadPoolExecutor() as pool:
            run("ip", "link", "set", name, "down")
            first, second = pool.map(functools.partial(outage, time.monotonic()), (ours, theirs))
            results.append((first, second))
            run("ip", "link", "set", name, "up")
        until("all nodes", lambda: "down" not in client("node", "ls"))
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        results = measure(f"{options.inside}/data", Path(options.inside), options.rounds)
        print(f"{machine()}; {options.rounds} cuts")
        for name, seconds in zip(("nodectl", "keepalived"), zip(*results, strict=True), strict=True):
            print(f"{name}: median {median(seconds):.2f} s, from {min(seconds):.2f} to {max(seconds):.2f} s")
        return

    need("keepalived", "nsenter")
    own_network()
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        arguments = ["dev", "--nodes", "3", "--data-dir", f"{directory}/data"]
        with subprocess.Popen([NODECTL, *arguments], stdout=subprocess.PIPE, text=True) as cluster:
            try:
                if not any(line.lower().startswith("ready") for line in cluster.stdout or []):
                    sys.exit("the cluster did not start")
                script = [sys.executable, __file__, "--binary", NODECTL, f"--rounds={options.rounds}"]
                network = f"--net=/proc/{cluster.pid}/ns/net"
                subprocess.run(["nsenter", network, *script, "--inside", directory], check=True)
            finally:
                cluster.terminate()


if __name__ == "__main__":
    main()
