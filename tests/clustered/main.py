#!/usr/bin/env python3
"""Runs unmodified Redis Cluster, NATS and gunicorn on three nodes, through a deploy, the loss of a node and a drain.

Usage: main.py BINARY. Needs root, and Debian's redis-tools, nats-server and gunicorn."""

import contextlib
import http.client
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import image

PATIENCE_SECONDS = 240
NODES = ["node-1", "node-2", "node-3"]
SLOTS = range(1, 7)
# Without this, a Redis 7.0 that has moved to another node tells clients its former address.
ANNOUNCE = "--cluster-announce-ip $(hostname -i)"
# Each has the command, and the rest of its manifest.
SERVERS = {
    "redis": (
        f"redis-server --cluster-enabled yes --appendonly yes --dir /data --protected-mode no {ANNOUNCE}",
        "count = 6\nport = 6379\nvolumes = ['data:/data']\n[[tcp]]",
    ),
    "nats": (
        "nats-server --cluster_name test --cluster nats://0.0.0.0:6222 --routes nats://all.main.nats.internal:6222",
        "count = 3\nport = 4222\n[[tcp]]",
    ),
    "site": ("python3 -m gunicorn --bind 0.0.0.0:8000 hello", "count = 3\nport = 8000"),
}


class Failure(Exception):
    """A command or a check failed."""


def nodectl(*words: str) -> str:
    done = subprocess.run(
        [sys.argv[1], *words], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False
    )
    if done.returncode != 0:
        raise Failure(f"{' '.join(words)}: {(done.stdout + done.stderr)[-2000:]}")
    return done.stdout


def eventually(check: Callable[..., object], *arguments: str) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(Failure):
            check(*arguments)
            return
        time.sleep(2)
    check(*arguments)


def deploy(app: str, command: str, keys: str, version: int = 1) -> None:
    Path("app.toml").write_text(
        f"app = '{app}'\nimage = '{image.TAG}'\n[process.main]\ncommand = ['sh', '-c', 'exec {command}']\n"
        f"cpu = '50m'\nmemory = '128MB'\nenv = {{ VERSION = '{version}' }}\n{keys}"
    )
    nodectl("deploy", "--yes", "-f", "app.toml")


def client(*words: str) -> None:
    nodectl("exec", "client", "--", "python3", "/client.py", *words)


def in_redis(slot: int, script: str) -> str:
    return nodectl("exec", f"redis/main.{slot}", "--", "sh", "-c", script).strip()


def redis_slots_on(node: str) -> list[int]:
    return [int(slot) for slot in re.findall(rf"main\.(\d) .* ready +{node}", nodectl("status", "redis"))]


def form_redis_cluster() -> None:
    """Each node gets a primary, and the replica of the previous node's primary."""
    addresses = {slot: in_redis(slot, "hostname -i") for slot in SLOTS}
    eventually(client, "listed", "redis", *addresses.values())

    pairs = [redis_slots_on(node) for node in NODES]
    primaries = [f"{addresses[slot]}:6379" for slot, _ in pairs]
    in_redis(1, f"redis-cli --cluster create {' '.join(primaries)} --cluster-yes")
    for index, (_, replica) in enumerate(pairs):
        primary = in_redis(pairs[index - 1][0], "redis-cli cluster myid")
        in_redis(replica, f"redis-cli cluster meet {addresses[pairs[index - 1][0]]} 6379")
        eventually(nodectl, "exec", f"redis/main.{replica}", "--", "redis-cli", "-e", "cluster", "replicate", primary)


def verify(stages: list[str], stage: str, lost_slots: tuple[int, ...] = ()) -> None:
    """All three serve, and Redis has the keys of every stage so far."""
    stages.append(stage)
    members = ",".join(f"{slot}.main.redis.internal" for slot in SLOTS if slot not in lost_slots)
    eventually(client, "write_redis", stage)
    eventually(client, "read_redis", members, *stages)
    if not lost_slots:
        eventually(client, "replicated")
    eventually(client, "nats")
    eventually(client, "gunicorn")
    print(f"ok: {stage}", flush=True)


@contextlib.contextmanager
def no_failed_request() -> Iterator[None]:
    finished = threading.Event()

    def visit() -> None:
        while not finished.is_set():
            connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=60)
            connection.request("GET", "/", headers={"Host": "site.localhost"})
            response = connection.getresponse()
            if not response.read().startswith(b"site-main-"):
                raise Failure(f"a visitor got {response.status}")

    with ThreadPoolExecutor() as pool:
        visitor = pool.submit(visit)
        try:
            yield
        finally:
            finished.set()
        visitor.result()


def require_empty(node: str) -> None:
    nodes = json.loads(nodectl("node", "ls", "-o", "json"))["nodes"]
    if any(each["name"] == node and each["instances"] for each in nodes):
        raise Failure(f"{node} still has instances")


def scenario() -> None:
    nodectl("image", "load", str(image.build(Path.cwd())))
    deploy("client", "sleep 9000", "where = { zone = 'zone-a' }\nstop = { signal = 'SIGKILL' }")
    for app, (command, keys) in SERVERS.items():
        deploy(app, command, keys)
    form_redis_cluster()
    stages: list[str] = []
    verify(stages, "formed")

    # First, since Redis needs most of its primaries to survive, and any later step may move their roles.
    lost_slots = tuple(redis_slots_on("node-3"))
    nodectl("cluster", "chaos", "kill", "node-3", "--data-dir", "data")
    verify(stages, "lost", lost_slots)
    nodectl("cluster", "chaos", "restart", "node-3", "--data-dir", "data")
    verify(stages, "returned")

    with no_failed_request():
        for app, (command, keys) in SERVERS.items():
            deploy(app, command, keys, version=2)
        verify(stages, "deployed")

        nodectl("node", "drain", "node-2")
        eventually(require_empty, "node-2")
        verify(stages, "drained")


def main() -> None:
    if len(sys.argv) == 2:
        binary = os.path.abspath(sys.argv[1])
        os.execvp("unshare", ["unshare", "--net", sys.executable, "-B", os.path.abspath(__file__), binary, "isolated"])
    if sys.argv[2:] != ["isolated"]:
        sys.exit(__doc__)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    with tempfile.TemporaryDirectory() as work, contextlib.chdir(work):
        os.environ.update(NODECTL_NO_DOCKER_HUB="1", NODECTL_ADDR=f"unix://{work}/data/nodes/node-1/api.sock")
        command = [sys.argv[1], "dev", "--nodes", "3", "--http", "127.0.0.1:8080", "--data-dir", f"{work}/data"]
        cluster = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        try:
            if not any(line.startswith("ready") for line in cluster.stdout or []):
                sys.exit("the cluster did not start")
            scenario()
        except Failure:
            for app in SERVERS:
                subprocess.run([sys.argv[1], "status", app], check=False)
            raise
        finally:
            cluster.send_signal(signal.SIGINT)
            cluster.communicate()


if __name__ == "__main__":
    main()
