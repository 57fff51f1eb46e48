#!/usr/bin/env python3
"""Deploys good, broken and slow releases of six real web servers with no settings, on one node and on three.

Each release is a bare Dockerfile with a shell-form CMD. A visitor requests its page throughout. A second table has
the healthy apps of `guards.py`, beside their faulty twins.

Usage: main.py BINARY [NODES...] [ROW...], where a row is a server or a scenario. Needs root, Node.js, a JDK, and
Debian's gunicorn, uvicorn, python3-flask, puma and nginx."""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import guards
import runtimes
from client import nodectl, visit

SERVERS = {
    "gunicorn": "python3 -m gunicorn --bind :8080 flask_app:app",
    "uvicorn": "python3 -m uvicorn --host 0.0.0.0 --port 8080 asgi_app:app",
    "node": "node server.cjs",
    "puma": "puma --port 8080",
    "nginx": "sh nginx.sh",
    "jvm": "/jre/bin/java Server",
}
# In `long`, a request of 24 seconds is under way when a good release is deployed.
EVENTS = ["good", "crash", "errors", "slow", "long"]
BAD_EVENTS = {"crash", "errors"}


def deploy(server: str, mode: str) -> subprocess.CompletedProcess[str]:
    """The release answers with its mode."""
    Path(server).mkdir(exist_ok=True)
    Path(server, "Dockerfile").write_text(
        f"FROM {runtimes.TAG}\nWORKDIR /app\nENV MODE={mode} VERSION={mode}\nEXPOSE 8080\nCMD {SERVERS[server]}\n"
    )
    return nodectl("deploy", server, "--name", server)


def observe(server: str, event: str) -> tuple[str, bool]:
    """Returns a cell of the table, and whether all was right."""
    before = visit(server)
    answers = []
    with ThreadPoolExecutor() as pool:
        long_requests = [pool.submit(visit, server, "/long")] if event == "long" else []
        time.sleep(1)
        rollout = pool.submit(deploy, server, event)
        while not rollout.done():
            answers.append(visit(server))
            time.sleep(0.1)
        answers += [request.result() for request in long_requests]
    answers += [visit(server) for _ in range(10)]

    done = rollout.result()
    is_bad = event in BAD_EVENTS
    is_right = (done.returncode != 0) == is_bad and answers[-1] == (before if is_bad else event) and all(answers)
    if not is_right:
        print(f"{server}, {event}: {answers[-1]} serves after\n{done.stdout}{done.stderr}", file=sys.stderr)
    return f"{answers.count(None)} of {len(answers)}{'' if is_right else ' WRONG'}", is_right


def exercise(server: str) -> list[tuple[str, bool]]:
    first = deploy(server, "first")
    if first.returncode != 0:
        sys.exit(f"{server}: {first.stdout}{first.stderr}")
    return [observe(server, event) for event in EVENTS]


@contextlib.contextmanager
def small_disk() -> Iterator[Path]:
    """Mounts a disk that the scenarios can fill, and returns a data directory on it."""
    guards.DISK.mkdir(exist_ok=True)
    subprocess.run(["mkfs.ext4", "-qF", "-m", "0", "disk.img", f"{guards.DISK_BYTES // 1024}k"], check=True)
    subprocess.run(["mount", "-o", "loop", "disk.img", guards.DISK], check=True)
    Path("disk.img").unlink()
    try:
        yield guards.DISK.absolute() / "data"
    finally:
        subprocess.run(["umount", "--lazy", guards.DISK], check=True)


def run(nodes: str, chosen: list[str], archive: Path) -> bool:
    servers = [server for server in SERVERS if server in chosen or not chosen]
    with small_disk() as data:
        socket = "api.sock" if nodes == "1" else "nodes/node-1/api.sock"
        os.environ.update(NODECTL_NO_DOCKER_HUB="1", NODECTL_ADDR=f"unix://{data}/{socket}")
        size = [] if nodes == "1" else ["--nodes", nodes]
        command = [sys.argv[1], "dev", *size, "--http", "127.0.0.1:8080", "--data-dir", str(data)]
        cluster = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        try:
            if not any(line.startswith("ready") for line in cluster.stdout or []):
                sys.exit("the cluster did not start")
            nodectl("image", "load", str(archive)).check_returncode()
            with ThreadPoolExecutor(len(SERVERS)) as pool:
                rows = dict(zip(servers, pool.map(exercise, servers), strict=True))
            for server in servers:
                nodectl("app", "stop", server).check_returncode()
            scenarios = guards.run(chosen, int(nodes))
        finally:
            cluster.send_signal(signal.SIGINT)
            cluster.communicate()

    print(f"\n| Failed requests, nodes: {nodes} | {' | '.join(EVENTS)} |")
    for server, cells in rows.items():
        print(f"| {server} | {' | '.join(text for text, _ in cells)} |", flush=True)

    print(f"\n| Guards, nodes: {nodes} | {' | '.join(guards.COMMANDS)} |")
    for scenario, results in scenarios.items():
        print(f"| {scenario} | {' | '.join('right' if it else 'WRONG' for it in results)} |", flush=True)
    return all(is_right for cells in rows.values() for _, is_right in cells) and all(map(all, scenarios.values()))


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    if sys.argv[-1] != "isolated":
        command = [sys.executable, "-B", os.path.abspath(__file__), os.path.abspath(sys.argv[1]), *sys.argv[2:]]
        os.execvp("unshare", ["unshare", "--net", "--mount", *command, "isolated"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
        archive = runtimes.build(Path(work))
        sizes = [word for word in sys.argv[2:-1] if word.isdigit()]
        rows = [word for word in sys.argv[2:-1] if not word.isdigit()]
        results = [run(nodes, rows, archive) for nodes in sizes or ["1", "3"]]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
