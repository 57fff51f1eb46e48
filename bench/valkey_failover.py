#!/usr/bin/env python3
"""Failover of a three-member Valkey beside Sentinel. Needs the Valkey of .ci/install, and Debian's busybox-static.

Both sides sync every write, and have two replicas. Sentinel's timeout is 5 s. A client appends to a list every 10 ms,
and connects again after an error or half a second of silence. The pause is its longest time between two replies. On
our side, a second client runs on the primary's node, and the loss is the time that the missing writes of both span.

- power cut: our primary's machine is cut off and then killed; Sentinel's primary and one sentinel are frozen
- partition: our primary's machine is cut off, and keeps running
- switchover: `db switchover`

  cargo build --release && bench/valkey_failover.py [--binary FILE] [--rounds 5]"""

import argparse
import contextlib
import ctypes
import itertools
import json
import math
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from cluster import DISK, Stage, stage
from common import ROOT, Failed, machine, median, need, own_network, run, until

VALKEY = ROOT / "target/valkey"
CLONE_NEWNET = 0x40000000
IDS = itertools.count()

Address = tuple[str, int]


class Client(threading.Thread):
    """Writes until it is stopped, in the network of the process `pid` if one is given."""

    def __init__(self, find: Callable[[], Address], password: str, pid: str = "") -> None:
        super().__init__(daemon=True)
        self.find, self.password, self.pid = find, password, pid
        self.writes: list[tuple[float, int]] = []
        self.stopping = threading.Event()
        self.start()
        until("the first writes", lambda: len(self.writes) >= 20)

    def run(self) -> None:
        if self.pid:
            with open(f"/proc/{self.pid}/ns/net") as network:
                ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET)
        while not self.stopping.wait(0.02):
            with contextlib.suppress(OSError):
                self.write()

    def write(self) -> None:
        with socket.create_connection(self.find(), 0.5) as connection, connection.makefile("rb") as replies:
            connection.sendall(f"AUTH {self.password}\r\n".encode())
            replies.readline()
            while not self.stopping.wait(0.01):
                job = next(IDS)
                connection.sendall(f"RPUSH jobs {job}\r\n".encode())
                if not replies.readline().startswith(b":"):
                    return
                self.writes.append((time.monotonic(), job))

    def stop(self) -> None:
        self.stopping.set()
        self.join()

    def longest_pause(self) -> float:
        """Waits for the writes to resume, and stops."""
        disturbed_at = time.monotonic()
        until("writes after the change", lambda: self.writes[-20][0] > disturbed_at)
        self.stop()
        return max(later[0] - earlier[0] for earlier, later in itertools.pairwise(self.writes))


class Ours:
    def __init__(self, nodes: Stage) -> None:
        self.nodes = nodes
        archive = f"{nodes.data}/valkey.tar"
        run("sh", str(ROOT / "tests/cluster/failover/valkey/image.sh"), archive, "valkey:test", str(VALKEY))
        self.run("image", "load", archive)
        self.run("db", "add", "valkey", "queue", "--members", "3", "--image", "valkey:test")
        self.address = json.loads(self.run("status", "queue", "-o", "json"))["apps"][0]["internal"]["address"]
        self.password = self.run("db", "url", "queue").split(":")[2].split("@")[0]

    def run(self, *words: str) -> str:
        return self.nodes.at("node-1", *words)

    def wait_until_ready(self) -> Any:
        for _ in range(600):
            with contextlib.suppress(Failed):
                status = json.loads(self.run("db", "show", "queue", "-o", "json"))
                if status["state"] == "ready":
                    return status
            time.sleep(0.5)
        sys.exit("the database is not ready")

    def client(self, node: str) -> Client:
        identity = Path(self.nodes.data, "nodes", node, "identity").read_text()
        group = "nodectl-" + identity.split("node ")[1][:6]
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if group in (process / "cgroup").read_text() and (process / "comm").read_text() == "valkey-server\n":
                    return Client(lambda: (self.address, 6379), self.password, process.name)
        sys.exit(f"no member runs on {node}")

    def measure(self, fault: str) -> tuple[float, float]:
        """The pause and the loss, in seconds."""
        nodes = {member["role"]: member["node"] for member in self.wait_until_ready()["members"]}
        primary = nodes["primary"]
        near, far = self.client(primary), self.client(nodes["standby"])

        powered_until = math.inf
        if fault == "switchover":
            self.run("db", "switchover", "queue")
        elif fault == "partition":
            self.nodes.chaos("partition", primary)
        else:
            # The kill takes a while after the cut, and a machine without power would have no client by then.
            powered_until = self.nodes.lose(primary, silently=True)
        pause = far.longest_pause()
        time.sleep(3)
        near.stop()

        if fault == "partition":
            self.nodes.chaos("heal")
            self.nodes.wait_for_voters()
        elif fault == "power cut":
            self.nodes.regain(primary)
        self.wait_until_ready()
        stored = set(map(int, self.run("db", "connect", "queue", "LRANGE", "jobs", "0", "-1").split()))
        writes = far.writes + [write for write in near.writes if write[0] < powered_until]
        lost = [at for at, job in writes if job not in stored]
        return pause, max(lost) - min(lost) + 0.01 if lost else 0


@contextlib.contextmanager
def sentinels() -> Iterator[list[subprocess.Popen[bytes]]]:
    """Three servers and three sentinels. Yields the primary and the first sentinel."""
    processes = []
    with tempfile.TemporaryDirectory(prefix="bench-sentinel-", dir=DISK) as directory:

        def start(name: str, config: str, *options: str) -> None:
            own = Path(directory, name)
            own.mkdir()
            (own / "valkey.conf").write_text(config)
            command = [str(VALKEY / "bin/valkey-server"), "valkey.conf", *options]
            processes.append(subprocess.Popen(command, cwd=own, stdout=subprocess.DEVNULL))

        for number in range(3):
            server = f"port {7000 + number}\nappendonly yes\nappendfsync always\nrepl-diskless-sync-delay 0\n"
            start(f"server-{number}", server + ("replicaof 127.0.0.1 7000\n" if number else ""))
        time.sleep(2)
        for number in range(3):
            monitor = "sentinel monitor queue 127.0.0.1 7000 2\nsentinel down-after-milliseconds queue 5000\n"
            start(f"sentinel-{number}", f"port {26000 + number}\n{monitor}", "--sentinel")
        try:
            # The sentinels find each other within two of their announcements.
            time.sleep(6)
            yield [processes[0], processes[3]]
        finally:
            for process in processes:
                process.kill()
                process.wait()


def ask_sentinel() -> Address:
    with socket.create_connection(("127.0.0.1", 26001), 0.5) as connection:
        connection.sendall(b"SENTINEL GET-PRIMARY-ADDR-BY-NAME queue\r\n")
        return "127.0.0.1", int(connection.recv(100).split()[-1])


def measure_sentinel() -> float:
    with sentinels() as of_one_machine:
        client = Client(ask_sentinel, "none")
        for process in of_one_machine:
            process.send_signal(signal.SIGSTOP)
        return client.longest_pause()


def describe(seconds: list[float]) -> str:
    return f"median {median(seconds):.2f} s, longest {max(seconds):.2f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="of each fault")
    rounds = range(parser.parse_args().rounds)
    own_network()
    need("busybox", str(VALKEY / "bin/valkey-server"))

    print(machine())
    theirs = [measure_sentinel() for _ in rounds]
    print(f"Sentinel, power cut: pause {describe(theirs)}", flush=True)
    with stage(3) as nodes:
        ours = Ours(nodes)
        for fault, target in (("switchover", "none"), ("power cut", "under 1 s"), ("partition", "under 3 s")):
            pauses, losses = map(list, zip(*(ours.measure(fault) for _ in rounds), strict=True))
            print(f"nodectl, {fault}: pause {describe(pauses)}, {median(pauses) / median(theirs):.2f}× (target: 0.5×)")
            print(f"  lost: {describe(losses)} (target: {target})", flush=True)


if __name__ == "__main__":
    main()
