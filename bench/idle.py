#!/usr/bin/env python3
"""The cost of an idle node of three, with 20 apps and a database: CPU, wake-ups, bytes sent and bytes written.

CPU, wake-ups and writes are those of the node process and its proxy. Wake-ups are voluntary context switches.
Traffic is all that the machine sends, with Ethernet headers. Debian: busybox-static postgresql.

With --alone, one node runs one app, beside --stopped others.

  cargo build --release && bench/idle.py [--binary FILE] [--seconds 120] [--no-database] [--threads]
  bench/idle.py --alone [--stopped 300]"""

import argparse
import collections
import contextlib
import os
import re
import time
from pathlib import Path

from cluster import Stage, stage
from common import ROOT, busybox_archive, machine, need, nodectl, own_network, run

APPS = 20
MANIFEST = 'app = "{}"\nimage = "shop:1"\n[process.web]\nport = 8080\ncpu = "10m"\nmemory = "32MB"\n'
DAY_S = 86_400

Counters = collections.Counter[str]


def populate(nodes: Stage, has_database: bool) -> None:
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
    for number in range(APPS):
        manifest = Path(nodes.data, f"app-{number}.toml")
        manifest.write_text(MANIFEST.format(manifest.stem))
        nodes.at("node-1", "deploy", "-f", str(manifest))

    if has_database:
        archive = f"{nodes.data}/postgres.tar"
        programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        run("sh", str(ROOT / "tests/cluster/postgres-image.sh"), archive, "postgres:test", str(programs))
        nodes.at("node-1", "image", "load", archive)
        nodes.at("node-1", "db", "add", "postgres", "main", "--members", "3", "--image", "postgres:test")


def field(path: str, name: str) -> int:
    """The number after `name:` in a file of /proc."""
    return int(re.findall(rf"^{name}:\s+(\d+)", Path(path).read_text(), re.MULTILINE)[0])


def proxy_of(node: int) -> int:
    for task in Path(f"/proc/{node}/task").iterdir():
        for child in (task / "children").read_text().split():
            if Path(f"/proc/{child}/cmdline").read_text().split("\0")[1:2] == ["proxy"]:
                return int(child)
    raise SystemExit(f"process {node} has no proxy")


def counters(node: int) -> Counters:
    found: Counters = collections.Counter()
    for role, pid in (("node", node), ("proxy", proxy_of(node))):
        stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        found["ticks"] += int(stat[11]) + int(stat[12])
        found["written"] += field(f"/proc/{pid}/io", "write_bytes")
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                name = f"thread {role}/{(task / 'comm').read_text().strip()} {task.name}"
                found[name] = field(f"{task}/status", "voluntary_ctxt_switches")

    interfaces = Path(f"/proc/{node}/net/dev").read_text()
    found["sent"] = sum(int(rest.split()[8]) for rest in interfaces.split("eth0:")[1:])
    return found


def report(name: str, used: Counters, seconds: float, shows_threads: bool) -> None:
    threads: Counters = collections.Counter()
    for key, count in used.items():
        if key.startswith("thread "):
            threads[key.split(" ", 1)[1].rsplit(" ", 1)[0]] += count

    of_proxy = sum(count for thread, count in threads.items() if thread.startswith("proxy/"))
    cpu = used["ticks"] / os.sysconf("SC_CLK_TCK") / seconds
    sent_mb, written_mb = (used[key] / seconds * DAY_S / 1e6 for key in ("sent", "written"))
    print(
        f"{name}: {cpu:.1%} of a core, {threads.total() / seconds:.0f} wake-ups a second "
        f"({of_proxy / seconds:.1f} in the proxy), "
        f"{sent_mb:.0f} MB sent and {written_mb:.0f} MB written a day"
    )
    if shows_threads:
        print("   " + ", ".join(f"{thread} {count / seconds:.0f}" for thread, count in threads.most_common(8)))


def measure_alone(options: argparse.Namespace) -> None:
    with nodectl() as (client, node, data):
        client("image", "load", busybox_archive(f"{data}.tar"))
        for number in range(options.stopped + 1):
            manifest = Path(f"{data}-apps/app-{number}/nodectl.toml")
            manifest.parent.mkdir(parents=True)
            manifest.write_text(MANIFEST.format(manifest.parent.name) + f"count = {int(number == 0)}\n")
        client("apply", f"{data}-apps", "--yes")
        print(machine(), flush=True)
        time.sleep(options.settle)

        before = counters(node.pid)
        time.sleep(options.seconds)
        report(f"1 running, {options.stopped} stopped", counters(node.pid) - before, options.seconds, options.threads)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--settle", type=float, default=30, help="the seconds before the measurement")
    parser.add_argument("--no-database", action="store_true")
    parser.add_argument("--threads", action="store_true", help="list the wake-ups by thread")
    parser.add_argument("--alone", action="store_true", help="measure a single node")
    parser.add_argument("--stopped", type=int, default=0, help="the stopped apps of the single node")
    options = parser.parse_args()
    own_network()
    need("busybox")
    if options.alone:
        measure_alone(options)
        return

    with stage(3) as nodes:
        populate(nodes, not options.no_database)
        machines = nodes.machines()
        print(f"{machine()}; node processes {[one['process'] for one in machines]}", flush=True)
        time.sleep(options.settle)

        before = [counters(one["process"]) for one in machines]
        time.sleep(options.seconds)
        for one, start in zip(machines, before):
            name = f"{one['name']} ({'leader' if one['is_leader'] else 'follower'})"
            report(name, counters(one["process"]) - start, options.seconds, options.threads)


if __name__ == "__main__":
    main()
