#!/usr/bin/env python3
"""The memory of three nodes over hours of light use, in MB each minute. Debian: busybox-static.

Five apps write a line a second and get two requests a second. Every half minute one of them gets a new release,
and an operator reads its status and logs. A job runs each minute.

The histories of releases, events and audit entries are bounded, but take days to fill at this pace. They are filled
first, so that only a leak shows as growth.

  cargo build --release && bench/soak.py [--binary FILE] [--minutes 120] [--empty-histories]"""

import argparse
import itertools
import signal
import sys
import time
from pathlib import Path

from cluster import Stage, stage
from common import Failed, answers, busybox_archive, machine, need, own_network
from idle import field, proxy_of

APPS = [f"app-{number}" for number in range(5)]
SCRIPT = "i=0; while :; do echo line $i; i=$((i+1)); sleep 1; done & exec httpd -f -p 8080 -h /www"
MANIFEST = """app = "{}"
image = "shop:1"
[process.web]
port = 8080
count = 2
cpu = "10m"
memory = "32MB"
stop = {{ signal = "KILL" }}
"""
JOB = '[[job]]\nname = "tick"\nschedule = "* * * * *"\ncommand = ["true"]\nmemory = "32MB"\n'
RELEASES_KEPT = 50
AUDIT_ENTRIES_KEPT = 10_000


def deploy(nodes: Stage) -> None:
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar", command=("sh", "-c", SCRIPT)))
    for app in APPS:
        manifest = Path(nodes.data, f"{app}.toml")
        manifest.write_text(MANIFEST.format(app) + (JOB if app == APPS[0] else ""))
        nodes.at("node-1", "deploy", "-f", str(manifest))


def fill_histories(nodes: Stage) -> None:
    for number, app in itertools.product(range(RELEASES_KEPT), APPS):
        nodes.at("node-1", "config", "set", f"FILL={number}", "-a", app)
    for number in range(AUDIT_ENTRIES_KEPT):
        nodes.at("node-1", "config", "set", f"FILL={number}", "-a", APPS[0], "--no-deploy")


def operate(nodes: Stage, turn: int) -> None:
    app, node = APPS[turn % len(APPS)], nodes.names()[turn % nodes.nodes]
    try:
        nodes.at(node, "config", "set", f"TURN={turn}", "-a", app)
        nodes.at(node, "status", app)
        nodes.at(node, "logs", app, "--since", "1m")
    except Failed as error:
        print(f"failed: {error}", flush=True)


def memory(one: dict) -> str:
    def mb(pid: int, name: str) -> float:
        return field(f"/proc/{pid}/status", name) / 1000

    pid = one["process"]
    return (
        f"{one['name']}{'*' if one['is_leader'] else ' '} RssAnon {mb(pid, 'RssAnon'):.1f} "
        f"RssFile {mb(pid, 'RssFile'):.1f} proxy {mb(proxy_of(pid), 'RssAnon'):.1f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=120)
    parser.add_argument("--empty-histories", action="store_true", help="measure a new cluster")
    options = parser.parse_args()
    own_network()
    need("busybox")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    print(f"{machine()}; * marks the leader", flush=True)

    with stage(3) as nodes:
        deploy(nodes)
        if not options.empty_histories:
            fill_histories(nodes)

        start, failures = time.monotonic(), 0
        for turn in itertools.count():
            if turn % 2 == 0:
                columns = " | ".join(map(memory, nodes.machines()))
                print(f"{turn // 2:3} min | {columns} | {failures} failed requests", flush=True)
            if turn / 2 >= options.minutes:
                break

            operate(nodes, turn)
            for app in itertools.cycle(APPS):
                if time.monotonic() - start >= 30 * (turn + 1):
                    break
                failures += not answers("127.0.0.1:8080", f"{app}.localhost", timeout=10)
                time.sleep(0.5)


if __name__ == "__main__":
    main()
