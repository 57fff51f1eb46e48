#!/usr/bin/env python3
"""pgbench through nodectl beside a direct connection. Debian: postgresql busybox-static.

The reference is the same Postgres on loopback, with synchronous replication to one of two standbys and nothing in
between: the data path of Patroni. Ours has three members, and is reached from three places:

- own address: on the primary's loopback, so that only replication passes the proxies
- same node, other node: through `main.internal`

The places take turns, and each figure is the median of the rounds.

  cargo build --release && bench/database_speed.py [--binary FILE] [--rounds 3] [--seconds 5] [--scale 10]"""

import argparse
import contextlib
import itertools
import re
import shutil
import tempfile
from collections.abc import Iterator

from cluster import DISK, stage
from common import machine, median, need, own_network, run
from database_failover import POSTGRES, Ours

LOADS = {"commits": "--builtin=tpcb-like", "select-only": "--builtin=select-only"}
TARGETS = {"same node": 0.9, "other node": 0.75}
SETTINGS = "-c shared_buffers=238MB -c wal_log_hints=on -c synchronous_standby_names='ANY 1 (*)'"


@contextlib.contextmanager
def reference() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="bench-postgres-", dir=DISK) as folder, contextlib.ExitStack() as servers:
        shutil.chown(folder, "postgres")

        def tool(name: str, *arguments: str) -> None:
            run(str(POSTGRES / name), *arguments, user="postgres", cwd=folder)

        tool("initdb", "--data-checksums", "--auth=trust", "5441")
        for port in "5441", "5442", "5443":
            if port != "5441":
                tool("pg_basebackup", "-h", "127.0.0.1", "-p", "5441", "-D", port, "--write-recovery-conf", "--checkpoint=fast")
            tool("pg_ctl", "start", "-D", port, "-l", f"{port}.log", "-o", f"-p {port} -k {folder} {SETTINGS}")
            servers.callback(tool, "pg_ctl", "stop", "-D", port, "-m", "immediate")
        yield "postgresql://postgres@127.0.0.1:5441/postgres?sslmode=disable"


def pgbench(client: tuple[list[str], str], *arguments: str) -> str:
    prefix, url = client
    return run(*prefix, str(POSTGRES / "pgbench"), *arguments, url)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5, help="of each pgbench run; a round has eight")
    parser.add_argument("--scale", type=int, default=10, help="pgbench's scale; 10 is 150 MB")
    options = parser.parse_args()
    own_network()
    need("busybox", str(POSTGRES / "postgres"))

    results: dict[tuple[str, str], list[float]] = {}
    with stage(3) as nodes, reference() as direct:
        ours = Ours(nodes)
        ours.wait_until_whole()
        near = ours.client(near_primary=True)
        places = {
            "direct": ([], direct),
            "own address": (near[0], ours.run("db", "url", "main", "--host", "127.0.0.1").strip()),
            "same node": near,
            "other node": ours.client(near_primary=False),
        }
        for place in "direct", "own address":
            pgbench(places[place], "--initialize", f"--scale={options.scale}")

        for _, load, place in itertools.product(range(options.rounds), LOADS, places):
            output = pgbench(places[place], LOADS[load], "--no-vacuum", "--client=8", "--jobs=2", f"--time={options.seconds}")
            results.setdefault((load, place), []).append(float(re.findall(r"tps = ([\d.]+)", output)[0]))

    print(machine())
    print(run(str(POSTGRES / "postgres"), "--version").strip())
    for (load, place), figures in results.items():
        ratio = median(figures) / median(results[load, "direct"])
        target = f" (target: at least {TARGETS[place]}×)" if place in TARGETS else ""
        print(f"{load}, {place}: {median(figures):.0f} tps ({min(figures):.0f} to {max(figures):.0f}); {ratio:.2f}×{target}")


if __name__ == "__main__":
    main()
