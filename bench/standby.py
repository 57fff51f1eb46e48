#!/usr/bin/env python3
"""The cost of a standby's round, and a failover to it. Debian: sqlite3 busybox-static gcc.

The volume is that of volume_move.py. The app commits a row, rewrites a random page and writes to a mapped file, up to
100 times a second. Rounds are 10 s apart. The pause is the time for which the kernel reports the app as frozen. CPU time
is that of all three node processes, and the bytes are all that left the app's machine; both include the cluster's
other work. The node is lost shortly before a round, which is the worst time.

  cargo build --release && bench/standby.py [--binary FILE] [--megabytes 500] [--files 50000]"""

import json
import os
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from cluster import Stage, stage
from common import ROOT, answers, machine, need, own_network, run, until
from volume_move import MANIFEST, commit, deploy, fill, parse_sizes, volume_on

HOME = "node-3"
ROUNDS = 3
EVERY_SECONDS = 10
RESCHEDULE_SECONDS = 20
PAGE_BYTES = 4096
STANDBY = f"""reschedule = "{RESCHEDULE_SECONDS}s"
standby = {{ every = "{EVERY_SECONDS}s", max_loss = "90s", max_pause = "5s" }}
"""
# A CGI script that leaves a writer in the container. The writer does not start again after the failover.
WRITER = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
exec </dev/null >/dev/null 2>&1
while sleep 0.01; do
    echo "BEGIN; INSERT INTO log VALUES ((julianday() - 2440587.5) * 86400);
        UPDATE pages SET data = randomblob(4000) WHERE id = (SELECT abs(random()) % max(id) + 1 FROM pages);
        COMMIT; SELECT last_insert_rowid();"
done | /data/lib/ld-* --library-path /data/lib /data/lib/sqlite3 /data/db | /data/lib/mapped /data/mapped >/data/times &
"""


def describe_volume(nodes: Stage) -> dict[str, Any]:
    return json.loads(nodes.at("node-1", "volume", "ls", "-o", "json"))["volumes"][0]


def wait_for_round(nodes: Stage) -> None:
    """Waits until another round is sealed."""
    previous = describe_volume(nodes).get("standby_at_ms")
    for _ in range(300):
        time.sleep(0.5)
        if describe_volume(nodes).get("standby_at_ms") not in (None, previous):
            return
    raise SystemExit(nodes.at("node-1", "why", "shop"))


def measure_pause(nodes: Stage) -> float:
    """The seconds for which the app is frozen until another round is sealed."""
    tag = re.findall(r"(?m)^node (.{6})", Path(f"{nodes.data}/nodes/{HOME}/identity").read_text())[0]
    groups = list(Path("/sys/fs/cgroup").rglob(f"nodectl-{tag}"))
    states = [path for group in groups for name in ("freezer.state", "cgroup.freeze") for path in group.rglob(name)]

    paused = 0.0
    with ThreadPoolExecutor(1) as pool:
        sealed = pool.submit(wait_for_round, nodes)
        while not sealed.done():
            start = time.monotonic()
            time.sleep(0.005)
            if any(path.read_text().strip() not in ("THAWED", "0") for path in states):
                paused += time.monotonic() - start
        sealed.result()
    return paused


def cpu_seconds(nodes: Stage) -> float:
    ticks = 0
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if f"{nodes.data}/nodes".encode() in (path / "cmdline").read_bytes():
                ticks += sum(map(int, (path / "stat").read_text().rpartition(")")[2].split()[11:13]))
        except OSError:
            continue
    return ticks / os.sysconf("SC_CLK_TCK")


def sent_bytes(nodes: Stage) -> int:
    pid = next(it["process"] for it in nodes.machines() if it["name"] == HOME)
    return int(Path(f"/proc/{pid}/net/dev").read_text().partition("eth0:")[2].split()[8])


def copied_pages(nodes: Stage) -> set[tuple[int, int]]:
    """The number and the hash of each page of the standby's database."""
    (path,) = Path(nodes.data).glob("nodes/*/volumes/.standby/*/0/db")
    with path.open("rb") as file:
        return set(enumerate(map(hash, iter(lambda: file.read(PAGE_BYTES), b""))))


def measure_rounds(nodes: Stage) -> None:
    pages = copied_pages(nodes)
    for _ in range(ROUNDS):
        cpu_before = cpu_seconds(nodes)
        sent_before = sent_bytes(nodes)
        pause = measure_pause(nodes)
        cpu = cpu_seconds(nodes) - cpu_before
        sent = sent_bytes(nodes) - sent_before

        previous = pages
        pages = copied_pages(nodes)
        changed = len(pages - previous) * PAGE_BYTES
        assert changed > 0, "the app does not write"
        assert pause > 0, "the pause was not observed"
        print(
            f"round: pause {pause:.2f} s (target: 0.3), {cpu:.2f} CPU-seconds (1.5), "
            f"{sent / 1e6:.1f} MB sent, {sent / changed:.2f} times the changed pages (1.5)"
        )


def measure_failover(nodes: Stage) -> None:
    next_round = describe_volume(nodes)["standby_at_ms"] / 1000 + EVERY_SECONDS
    time.sleep(max(0, next_round - 1 - time.time()))
    lost_at = nodes.lose(HOME, silently=True)

    def serves() -> bool:
        time.sleep(0.1)
        return answers("127.0.0.1:8080", "shop.localhost")

    until("the app serves again", serves)
    downtime = time.monotonic() - lost_at

    former = volume_on(nodes, HOME)
    promoted = volume_on(nodes, describe_volume(nodes)["node"])
    verdict, kept_at = run("sqlite3", f"{promoted}/db", "PRAGMA integrity_check", "SELECT max(id) FROM log").split()
    assert verdict == "ok", verdict
    run("diff", "-r", f"{former}/small", f"{promoted}/small")
    lost = int((former / "times").read_text().split()[-1]) / 1000 - float(kept_at)

    print(f"node lost: serves after {downtime:.1f} s, {downtime - RESCHEDULE_SECONDS:.1f} s after reschedule (target: 30)")
    print(f"writes lost: {lost:.1f} s with a round every {EVERY_SECONDS} s (target: 90 with one every 60 s)")


def start_app(nodes: Stage, megabytes: int, files: int) -> None:
    deploy(nodes, MANIFEST, HOME)
    volume = volume_on(nodes, HOME)
    fill(volume, megabytes, files)
    run("cc", "-static", "-o", f"{volume}/lib/mapped", f"{ROOT}/tests/cluster/operations/standby_mapped.c")
    (volume / "index.html").write_text("ok\n")
    (volume / "cgi-bin/commit").write_text(WRITER)

    deploy(nodes, MANIFEST + STANDBY, HOME)
    commit(0)


def main() -> None:
    options = parse_sizes(__doc__)
    own_network()
    need("sqlite3", "busybox", "cc")
    print(machine())

    with stage(3) as nodes:
        start_app(nodes, options.megabytes, options.files)
        # The first round copies everything, and the second catches up with it.
        wait_for_round(nodes)
        wait_for_round(nodes)
        measure_rounds(nodes)
        measure_failover(nodes)


if __name__ == "__main__":
    main()
