#!/usr/bin/env python3
"""pgbench and Redis through nodectl beside a Docker-style bridge. Debian: postgresql redis-server busybox-static iptables haproxy.

The reference is the same Postgres on a bridge with br_netfilter, with synchronous replication to one of two standbys.
Ours has three members on three nodes. Clients run in the network of an app's container, on the server's node or on
another one. The peer for another node is two HAProxys on the bridge, with mutual TLS between them. The proxies' CPU
time is compared for Redis, which has no replication.

The places take turns, and each figure is the median of the rounds.

  cargo build --release && bench/database_speed.py [--binary FILE] [--rounds 3] [--seconds 5] [--scale 10] [--requests 200000]"""

import argparse
import contextlib
import itertools
import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from bridge import bridge, enter
from cluster import DISK, stage
from common import busybox_archive, machine, median, need, own_network, run
from database_failover import POSTGRES, Ours
from tunnel import cpu_us, tunnel

LOADS = {"commits": "--builtin=tpcb-like", "select-only": "--builtin=select-only"}
TARGETS = {"commits": 0.85, "select-only": 0.95, "Redis GET": 0.95}
SETTINGS = "-c shared_buffers=238MB -c wal_log_hints=on -c synchronous_standby_names='ANY 1 (*)'"


@contextlib.contextmanager
def reference(members: list[list[str]]) -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="bench-postgres-", dir=DISK) as folder, contextlib.ExitStack() as servers:
        shutil.chown(folder, "postgres")

        def tool(member: list[str], name: str, *arguments: str) -> None:
            run(*member, "runuser", "-u", "postgres", "--", str(POSTGRES / name), *arguments, cwd=folder)

        tool([], "initdb", "--data-checksums", "--auth=trust", "5441")
        Path(folder, "5441/pg_hba.conf").write_text("host all,replication all all trust\n")
        for member, port in zip(members, ("5441", "5442", "5443"), strict=True):
            if port != "5441":
                tool(member, "pg_basebackup", "-h", "172.17.0.2", "-p", "5441", "-D", port, "-R", "--checkpoint=fast")
            tool(member, "pg_ctl", "start", "-D", port, "-l", f"{port}.log", "-o", f"-h 0.0.0.0 -p {port} -k {folder} {SETTINGS}")
            servers.callback(tool, [], "pg_ctl", "stop", "-D", port, "-m", "immediate")
        yield "postgresql://postgres@172.17.0.2:5441/postgres?sslmode=disable"


def container(ours: Ours, app: str, node: str) -> list[str]:
    """Deploys an idle app with a TCP service at Redis' port, and returns the command prefix for its network."""
    manifest = Path(ours.nodes.data, "app.toml")
    process = f"[process.web]\nport = 8080\nwhere = {{ node = '{node}' }}"
    manifest.write_text(f"app = '{app}'\nimage = 'shop:1'\n{process}\n[[tcp]]\ntarget_port = 6379\n")
    ours.run("deploy", "-f", str(manifest))

    network = ours.run("exec", "-a", app, "--", "busybox", "readlink", "/proc/self/ns/net").strip()
    for link in Path("/proc").glob("[0-9]*/ns/net"):
        with contextlib.suppress(OSError):
            if str(link.readlink()) == network:
                return enter(link.parts[2])
    raise SystemExit(f"{app} has no container")


@contextlib.contextmanager
def redis(prefix: list[str]) -> Iterator[None]:
    with subprocess.Popen([*prefix, "redis-server", "--save", "", "--protected-mode", "no"], stdout=subprocess.DEVNULL) as server:
        try:
            yield
        finally:
            server.terminate()


def redis_gets(prefix: list[str], address: str, requests: int) -> float:
    output = run(*prefix, "redis-benchmark", "-h", address, "-t", "get", "-c", "8", "-n", str(requests), "--csv")
    return float(re.findall(r'"GET","([\d.]+)"', output)[0])


def proxy_of(machine_pid: int) -> int:
    return int(run("pgrep", "--ns", str(machine_pid), "--nslist", "net", "-f", "^nodectl proxy "))


def pgbench(client: tuple[list[str], str], *arguments: str) -> str:
    prefix, url = client
    return run(*prefix, str(POSTGRES / "pgbench"), *arguments, url)


def transactions_per_second(client: tuple[list[str], str], load: str, seconds: int) -> float:
    output = pgbench(client, LOADS[load], "--no-vacuum", "--client=8", "--jobs=2", f"--time={seconds}")
    rate = re.search(r"tps = ([\d.]+)", output)
    if not rate:
        raise SystemExit(f"{output}pgbench finished no transaction in {seconds} s, which include its logins: raise --seconds")
    return float(rate[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="of each pgbench run; a round has eight")
    parser.add_argument("--scale", type=int, default=10, help="pgbench's scale; 10 is 150 MB")
    parser.add_argument("--requests", type=int, default=200_000, help="of each Redis run; a round has four")
    options = parser.parse_args()
    own_network()
    need("busybox", "haproxy", "openssl", "pgrep", "ss", "iptables", "redis-server", "redis-benchmark", str(POSTGRES / "postgres"))

    results: dict[tuple[str, str], list[float]] = {}
    costs: dict[str, list[float]] = {}
    with stage(3) as nodes, bridge(6) as bridged, reference(bridged[:3]) as url, contextlib.ExitStack() as servers:
        ours = Ours(nodes)
        ours.wait_until_whole()
        busybox_archive(f"{nodes.data}/shop.tar")
        ours.run("image", "load", f"{nodes.data}/shop.tar")
        servers.enter_context(redis(bridged[0]))
        servers.enter_context(redis(container(ours, "cache", ours.node_of("primary"))))
        cache = json.loads(ours.run("status", "cache", "-o", "json"))["apps"][0]["internal"]["address"]
        proxies = {
            "other node": [proxy_of(node["process"]) for node in nodes.machines()],
            "two HAProxys": servers.enter_context(tunnel(bridged[4], bridged[5], "172.17.0.7", "172.17.0.2", [5441, 6379])),
        }
        places = {
            "bridge": (bridged[3], url),
            "same node": (container(ours, "near", ours.node_of("primary")), ours.url),
            "other node": (container(ours, "far", ours.node_of("standby")), ours.url),
            "two HAProxys": (bridged[3], url.replace("172.17.0.2", "172.17.0.6")),
        }
        for place in "bridge", "same node":
            pgbench(places[place], "--initialize", f"--scale={options.scale}")

        for _, load, place in itertools.product(range(options.rounds), LOADS, places):
            results.setdefault((load, place), []).append(transactions_per_second(places[place], load, options.seconds))
        for _, place in itertools.product(range(options.rounds), places):
            address = {"bridge": "172.17.0.2", "two HAProxys": "172.17.0.6"}.get(place, cache)
            before_us = cpu_us(proxies.get(place, []))
            results.setdefault(("Redis GET", place), []).append(redis_gets(places[place][0], address, options.requests))
            if place in proxies:
                costs.setdefault(place, []).append((cpu_us(proxies[place]) - before_us) / options.requests)

    print(machine())
    print(run(str(POSTGRES / "postgres"), "--version").strip())
    for (load, place), figures in results.items():
        ratio = median(figures) / median(results[load, "bridge"])
        target = f" (target: at least {TARGETS[load]}×)" if place == "same node" else ""
        print(f"{load}, {place}: {median(figures):.0f} tps ({min(figures):.0f} to {max(figures):.0f}); {ratio:.2f}×{target}")
    for place, figures in costs.items():
        ratio = median(figures) / median(costs["two HAProxys"])
        print(f"proxies' CPU time per Redis GET, {place}: {median(figures):.1f} µs; {ratio:.2f}×")


if __name__ == "__main__":
    main()
