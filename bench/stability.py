#!/usr/bin/env python3
"""Counts elections and replaced instances on three healthy nodes that are short of CPU and have slow disks.

No node fails, so every election and replacement is a false one. Six instances run, and each node gets five
writes a second. Two busy loops run for each core. strace delays every sync of the Raft log, and stalls one
node's disk for a while in each period. The exit status is 1 if an early election or replacement took place;
those after the ordinary timeouts are only counted. --binary FILE selects nodectl. Debian: strace busybox-static.
"""

import argparse
import contextlib
import itertools
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from cluster import RESTART, Calls, Stage, call, stage
from common import Failed, busybox_archive, machine, need, own_network, until

MANIFEST = 'app = "{}"\nimage = "shop:1"\n[process.web]\nport = 8080\ncount = {}\ncpu = "10m"\nmemory = "32MB"\n'
INSTANCES = 6
WRITE_INTERVAL_S = 0.2
PERIOD_S = 25
STALL_S = 5

# The nodes log these at their default level.
EARLY_ELECTION = "standing for election"
DECLARED_GONE = "declaring the node gone"
MARKED_DOWN = "status=Down"


@contextlib.contextmanager
def running(commands: list[list[str]]) -> Iterator[None]:
    processes = [subprocess.Popen(command) for command in commands]
    try:
        yield
        if any(process.poll() is not None for process in processes):
            raise SystemExit("a source of load ended early")
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait()


def delay_syncs(pid: int, delay_ms: int) -> list[str]:
    """The command that slows the thread which writes a node's Raft log."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    for thread in threads:
        with contextlib.suppress(OSError):
            if (thread / "comm").read_text().strip() == "store-writer":
                rules = ["-e", "trace=fsync,fdatasync", "-e", f"inject=fsync,fdatasync:delay_enter={delay_ms}ms"]
                return ["strace", "-qq", "-o", os.devnull, *rules, "-p", thread.name]
    raise SystemExit(f"process {pid} has no store-writer thread")


def ask(nodes: Stage, *arguments: str) -> Any:
    """The JSON output of a command, which may have to wait for an election."""
    replies = []

    def answered() -> bool:
        with contextlib.suppress(Failed):
            replies.append(json.loads(nodes.at("node-1", *arguments, "-o", "json")))
        return bool(replies)

    until(" ".join(arguments), answered, 120)
    return replies[0]


def instances(nodes: Stage) -> dict[int, str]:
    """The reason for each instance's placement, by id."""
    return {one["id"]: one["reason"] for one in ask(nodes, "status", "shop")["apps"][0]["instances"]}


def count_in_logs(nodes: Stage) -> dict[str, int]:
    text = "".join(log.read_text(errors="replace") for log in Path(nodes.data, "logs").glob("node-*.log"))
    return {phrase: text.count(phrase) for phrase in (EARLY_ELECTION, DECLARED_GONE, MARKED_DOWN)}


def deploy(nodes: Stage) -> None:
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
    for app, count in (("shop", INSTANCES), ("load", 0)):
        manifest = Path(nodes.data, f"{app}.toml")
        manifest.write_text(MANIFEST.format(app, count))
        nodes.at("node-1", "deploy", "-f", str(manifest))


def measure(nodes: Stage, options: argparse.Namespace) -> bool:
    """Prints the counts so far after each period. Returns whether the fast paths stayed unused."""
    pids = [one["process"] for one in nodes.machines()]
    writers = [Calls(nodes.socket(name), *RESTART) for name in nodes.names()]
    first_term, first_instances = ask(nodes, "cluster", "show")["term"], instances(nodes)
    logged_before = count_in_logs(nodes)
    replacements: dict[int, str] = {}
    loads = []

    start = time.monotonic()
    for victim in itertools.cycle(pids):
        for seconds, stalled in ((PERIOD_S, None), (STALL_S, victim)):
            delays = {pid: options.stall_ms if pid == stalled else options.sync_ms for pid in pids}
            with running([] if options.no_slow_disk else [delay_syncs(*delay) for delay in delays.items()]):
                call(writers, seconds, WRITE_INTERVAL_S)

        loads.append(os.getloadavg()[0])
        replacements |= {key: reason for key, reason in instances(nodes).items() if key not in first_instances}
        logged = {phrase: count - logged_before[phrase] for phrase, count in count_in_logs(nodes).items()}
        terms = ask(nodes, "cluster", "show")["term"] - first_term
        early_replacements = sum("confirmed gone" in reason for reason in replacements.values())
        results = [is_acknowledged for writer in writers for _, _, is_acknowledged in writer.done]
        minutes = (time.monotonic() - start) / 60
        print(
            f"{minutes:4.1f} min, mean load {sum(loads) / len(loads):.1f}: "
            f"{terms} elections ({logged[EARLY_ELECTION]} early), "
            f"{logged[MARKED_DOWN]} nodes marked down ({logged[DECLARED_GONE]} declared gone), "
            f"{len(replacements)} instances replaced ({early_replacements} early), "
            f"{results.count(False)} of {len(results)} writes failed or took over {Calls.PATIENCE_S:.0f} s",
            flush=True,
        )
        if minutes >= options.minutes:
            break

    return not (logged[EARLY_ELECTION] or logged[DECLARED_GONE] or early_replacements)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--sync-ms", type=int, default=50, help="the delay of every sync")
    parser.add_argument("--stall-ms", type=int, default=1000, help="the delay of each sync on a stalled disk")
    parser.add_argument("--no-cpu-load", action="store_true", help="leave the CPU load to other programs")
    parser.add_argument("--no-slow-disk", action="store_true", help="leave the disk as it is")
    options = parser.parse_args()
    own_network()
    need("busybox", *([] if options.no_slow_disk else ["strace"]))
    print(machine(), flush=True)

    loops = 0 if options.no_cpu_load else 2 * len(os.sched_getaffinity(0))
    with stage(3) as nodes:
        deploy(nodes)
        with running([["sh", "-c", "while :; do :; done"]] * loops):
            is_stable = measure(nodes, options)
    sys.exit(0 if is_stable else 1)


if __name__ == "__main__":
    main()
