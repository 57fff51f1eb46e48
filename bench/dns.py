#!/usr/bin/env python3
"""Time from a node being marked down until Knot no longer answers with its address, for the last of NAMES names.

A follower of three nodes is killed in each round. --binary FILE selects nodectl.
Debian: knot knot-dnsutils busybox-static.
"""

import argparse
import base64
import contextlib
import functools
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from common import (
    NODECTL,
    busybox_archive,
    machine,
    median,
    need,
    own_network,
    run,
    until,
)

ZONE = "$ORIGIN example.test.\n$TTL 3600\n@ SOA ns admin 1 60 60 600 1\n@ NS localhost.\n"
CONFIG = """server:
  listen: {address}@53
  rundir: {directory}
database:
  storage: {directory}
log:
  - target: stderr
    any: warning
key:
  - id: nodectl
    algorithm: hmac-sha256
    secret: {secret}
acl:
  - id: update
    key: nodectl
    action: update
zone:
  - domain: example.test
    file: {directory}/zone
    acl: update
"""


@contextlib.contextmanager
def knot(directory: Path, address: str) -> Iterator[Path]:
    """Yields its configuration, which holds the key."""
    config = directory / "knot.conf"
    secret = base64.b64encode(os.urandom(32)).decode()
    config.write_text(CONFIG.format(address=address, directory=directory, secret=secret))
    (directory / "zone").write_text(ZONE)
    probe = ["kdig", f"@{address}", "+short", "+retry=0", "+timeout=1", "example.test", "SOA"]
    with subprocess.Popen(["knotd", "-c", str(config)]) as daemon:
        try:
            until("Knot", lambda: subprocess.run(probe, capture_output=True, check=False).stdout)
            yield config
        finally:
            daemon.terminate()


def all_answer(server: str, hosts: list[str], addresses: set[str]) -> bool:
    answer = str(run("kdig", f"@{server}", "+short", *hosts)).split()
    return set(answer) == addresses and len(answer) == len(hosts) * len(addresses)


def client(data: str, node: str, *words: str) -> str:
    return str(run("env", f"NODECTL_ADDR=unix://{data}/nodes/{node}/api.sock", NODECTL, *words))


def marked_down_at(data: str, leader: str, victim: str) -> float:
    """The time at which the last poll began that still saw the node up, so the result is an upper bound."""
    deadline = time.monotonic() + 60
    up_at = time.monotonic()
    while up_at < deadline:
        began = time.monotonic()
        nodes = json.loads(client(data, leader, "node", "ls", "-o", "json"))["nodes"]
        if any(node["name"] == victim and node["status"] == "down" for node in nodes):
            return up_at
        up_at = began
    sys.exit(f"{victim} was never marked down")


def measure(directory: Path, rounds: int, names: int) -> list[tuple[float, float]]:
    """For each round, the seconds from the kill and from the mark."""
    data = f"{directory}/data"
    chaos = functools.partial(run, NODECTL, "cluster", "chaos")
    addresses = {
        it["name"]: it["address"] for it in json.loads(chaos("ls", "-o", "json", "--data-dir", data))["machines"]
    }
    server = f"{addresses['node-1'].rsplit('.', 1)[0]}.1"

    routed = [f"site-{number}.example.test" for number in range(1, names)]
    routes = "".join(f"[[route]]\nhosts = {json.dumps(routed[at : at + 100])}\n" for at in range(0, len(routed), 100))
    (directory / "shop.toml").write_text(f'app = "shop"\nimage = "shop:1"\n[process.web]\nport = 8080\n{routes}')
    client(data, "node-1", "image", "load", busybox_archive(str(directory / "shop.tar")))
    client(data, "node-1", "deploy", "-f", str(directory / "shop.toml"))
    client(data, "node-1", "ingress", "set", "--domain=apps.example.test", "--domain-tls=off")
    answers = functools.partial(all_answer, server, ["shop.apps.example.test", *routed])

    results = []
    with knot(directory, server) as config:
        options = [f"--server={server}", f"--secret-file={config}", "--zone=example.test"]
        client(data, "node-1", "ingress", "dns", "set", "rfc2136", *options)
        for _ in range(rounds):
            until("all nodes in DNS", functools.partial(answers, set(addresses.values())))
            leader = json.loads(client(data, "node-1", "cluster", "show", "-o", "json"))["leader"]
            victim = next(name for name in addresses if name != leader)

            killed_at = time.monotonic()
            chaos("kill", victim, "--data-dir", data)
            down_at = marked_down_at(data, leader, victim)
            until("the update", functools.partial(answers, set(addresses.values()) - {addresses[victim]}))
            results.append((time.monotonic() - killed_at, time.monotonic() - down_at))
            chaos("restart", victim, "--data-dir", data)

        until("all nodes in DNS", functools.partial(answers, set(addresses.values())))
        client(data, "node-1", "ingress", "dns", "rm")
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--names", type=int, default=10, choices=range(1, 201), metavar="1..200")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.inside:
        results = measure(Path(options.inside), options.rounds, options.names)
        print(f"{machine()}; {options.rounds} failures, {options.names} names")
        for start, seconds in zip(("the kill", "marked down"), zip(*results, strict=True), strict=True):
            print(f"from {start}: median {median(seconds):.2f} s, from {min(seconds):.2f} to {max(seconds):.2f} s")
        return

    need("knotd", "kdig", "nsenter")
    own_network()
    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        arguments = ["dev", "--nodes", "3", "--data-dir", f"{directory}/data"]
        with subprocess.Popen([NODECTL, *arguments], stdout=subprocess.PIPE, text=True) as cluster:
            try:
                if not any(line.lower().startswith("ready") for line in cluster.stdout or []):
                    sys.exit("the cluster did not start")
                script = [sys.executable, __file__, "--binary", NODECTL, *sys.argv[1:], "--inside", directory]
                subprocess.run(["nsenter", f"--net=/proc/{cluster.pid}/ns/net", *script], check=True)
            finally:
                cluster.terminate()


if __name__ == "__main__":
    main()
