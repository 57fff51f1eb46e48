#!/usr/bin/env python3
"""The cost of the history: proxy CPU for a request, idle memory, disk for an app, and a week's chart with 200 apps.

BASELINE is a binary without the history, such as version 0.4, built with the same profile. Its node runs beside the
other, and they take turns under load. Times are CPU times, so a busy machine distorts them little. The series are
filled in the format of src/controller/history/series.rs. Debian: busybox-static curl nginx-light wrk.

  cargo build --release && bench/history.py [--binary FILE] [--baseline FILE] [--rounds 15] [--apps 200]"""

import argparse
import contextlib
import ctypes
import json
import re
import shutil
import struct
import time
from collections.abc import Iterator
from pathlib import Path

import common
from common import busybox_archive, machine, median, need, own_network, run, until
from idle import field, proxy_of

HOUR_MS = 3_600_000
# The step and the span of each ring.
RINGS = [(15_000, 26 * HOUR_MS), (300_000, 722 * HOUR_MS)]
NGINX_CONFIG = """daemon off; master_process off; user root root; pid /nginx.pid; events {}
http { access_log off; keepalive_requests 1000000; server { listen 8080; return 200 hello; } }"""


class Node:
    def __init__(self, stack: contextlib.ExitStack, binary: str, port: int) -> None:
        common.NODECTL = binary
        _, process, data = stack.enter_context(common.nodectl(f"127.0.0.1:{port}", ["--https", "off"]))
        self.binary = binary
        self.port = port
        self.data = Path(data)
        self.pid: int = process.pid
        self.proxy: int = proxy_of(self.pid)

    def cli(self, *arguments: str) -> str:
        return run(self.binary, *arguments, "--addr", f"unix://{self.data}/api.sock")

    def deploy_nginx(self) -> None:
        source = self.data.parent / "web"
        (source / "var/lib/nginx").mkdir(parents=True)
        program = str(shutil.which("nginx"))
        run("cp", "-L", "--parents", program, *re.findall(r"/\S+", run("ldd", program)), "/etc/group", str(source))
        (source / "nginx.conf").write_text(NGINX_CONFIG)
        command = json.dumps([program, "-e", "stderr", "-c", "/nginx.conf"])
        (source / "Dockerfile").write_text(f"FROM shop:1\nCOPY . /\nCMD {command}\n")
        self.cli("image", "load", busybox_archive(f"{self.data.parent}/shop.tar"))
        self.cli("deploy", str(source), "--port", "8080")

    def add_apps(self, count: int) -> None:
        manifest = self.data.parent / "app.toml"
        for number in range(count):
            manifest.write_text(f'app = "app-{number}"\nimage = "shop:1"\n[process.web]\nport = 8080\ncount = 0\n')
            self.cli("deploy", "--detach", "-f", str(manifest))

    def request_cpu_us(self) -> float:
        before = cpu_seconds(self.proxy)
        report = run("wrk", "-t1", "-c16", "-d1s", "-H", "Host: web.localhost", f"http://127.0.0.1:{self.port}/a?b=c")
        assert "Non-2xx" not in report, report
        return (cpu_seconds(self.proxy) - before) * 1e6 / int(re.findall(r"(\d+) requests in", report)[0])

    def memory_mb(self) -> float:
        return sum(field(f"/proc/{pid}/status", "RssAnon") for pid in (self.pid, self.proxy)) * 1024 / 1e6


def cpu_seconds(pid: int) -> float:
    clock = ctypes.c_int()
    assert ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)) == 0
    return time.clock_gettime(clock.value)


def full_series() -> Iterator[bytes]:
    for step_ms, span_ms in RINGS:
        slots = span_ms // step_ms
        last = int(time.time() * 1000) // step_ms
        words = [step_ms, step_ms, 500, 0, 64_000, 0, 0, 0, 0, 0, 0, 150, 1, *[10] * 15]
        for slot in range(slots):
            checksum = last - (last - slot) % slots
            for word in words:
                checksum = (checksum ^ word) * 0x0100_0193 & 0xFFFF_FFFF
            yield struct.pack("<29I", *words, max(checksum, 1))


def measure_charts(node: Node, apps: int) -> None:
    history = node.data / "history"
    until("every app has a history", lambda: len(list(history.glob("app-*"))) >= apps)
    series = b"".join(full_series())
    for directory in history.glob("*-*"):
        (directory / "series").write_bytes(series)
    time.sleep(16)  # The node adds a step of its own.
    print(f"a full series: {max(path.stat().st_blocks for path in history.glob('*/series')) * 512 / 1e6:.2f} MB")

    # An app's own chart begins at its creation, so the node's chart stands for one series of a week.
    name = node.cli("node", "ls").splitlines()[1].split()[0]
    for title, fields in [("one series", {"node": name}), (f"all {apps} apps", {})]:
        command = ["curl", "-fsS", "--unix-socket", f"{node.data}/api.sock", "http://localhost/api/v1/Usage/History"]
        command += ["--json", json.dumps({"window_ms": 168 * HOUR_MS, **fields})]
        costs = []
        for _ in range(3):
            before = cpu_seconds(node.pid)
            reply = run(*command)
            costs.append(cpu_seconds(node.pid) - before)
        points = sum(len(one["points"]) for one in json.loads(reply)["series"])
        print(f"a week of {title}: {median(costs) * 1000:.1f} ms of CPU for {points} points")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--apps", type=int, default=200)
    options = parser.parse_args()
    own_network()
    need("busybox", "curl", "nginx", "wrk")
    print(machine())

    with contextlib.ExitStack() as stack:
        binaries = [common.NODECTL, *filter(None, [options.baseline])]
        nodes = [Node(stack, binary, 8080 + index) for index, binary in enumerate(binaries)]
        for node in nodes:
            node.deploy_nginx()
            node.add_apps(options.apps - 1)
        time.sleep(30)
        for node in nodes:
            print(f"{node.binary}: {node.memory_mb():.1f} MB of anonymous memory in the idle node and proxy")

        rounds = [[node.request_cpu_us() for node in nodes] for _ in range(options.rounds)]
        for node, costs in zip(nodes, zip(*rounds)):
            print(f"{node.binary}: {median(costs):.2f} µs of proxy CPU a request ({min(costs):.2f} to {max(costs):.2f})")
        if options.baseline:
            print(f"median difference of a round: {median([new / old for new, old in rounds]) - 1:+.1%}")
        measure_charts(nodes[0], options.apps)


if __name__ == "__main__":
    main()
