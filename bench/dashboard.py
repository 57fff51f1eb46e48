#!/usr/bin/env python3
"""Measures `nodectl dashboard` against a fake API with 300 and 10,000 instances: the size of a first
visit, the time from a change to its update on the stream, and the memory of 100 viewers.

    pip install grpcio; bench/dashboard.py [--binary FILE] [--changes N]
    bench/dashboard.py --serve 300      only prints a login URL, for a look in a browser

Raft and the browser's own rendering are not included. Root is not needed."""

import argparse
import contextlib
import http.client
import pathlib
import random
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from common import NODECTL

ASSETS = ["style.css", "icon.svg", "main.js", "live.js", "patch.js", "logs.js", "actions.js"]
APPS = 10
RUNNING, BACKOFF = 3, 4


def varint(value: int) -> bytes:
    return bytes([value]) if value < 128 else bytes([value & 127 | 128]) + varint(value >> 7)


def message(*fields: tuple[int, int | str | bytes]) -> bytes:
    """Encodes protobuf fields by number; see proto/nodectl/v1 for their meaning."""
    parts = []
    for number, value in fields:
        if isinstance(value, int):
            parts.append(varint(number << 3) + varint(value))
        else:
            data = value.encode() if isinstance(value, str) else value
            parts.append(varint(number << 3 | 2) + varint(len(data)) + data)
    return b"".join(parts)


class FakeApi:
    """Ten apps in three zones. Only the first app changes: one of its instances fails with a new message."""

    def __init__(self, instances: int) -> None:
        self.per_app = instances // APPS
        capacity = message((1, 16_000), (2, 64_000_000_000))
        self.nodes = [
            message((1, f"{n:032x}"), (2, f"node-{n + 1}"), (3, f"zone-{'abc'[n % 3]}"), (6, capacity))
            for n in range(max(9, instances // 100))
        ]
        self.others = b"".join(message((1, self.app(n, ""))) for n in range(1, APPS))
        self.changed = threading.Condition()
        self.status = self.prepare("failure 0")

    def app(self, number: int, failure: str) -> bytes:
        key = message((1, "default"), (2, f"app-{number}"))
        fields: list[tuple[int, int | str | bytes]] = [(1, message((1, key))), (2, message((2, 1)))]
        for slot in range(1, self.per_app + 1):
            fails = bool(failure) and slot == 1
            started = int(time.time() * 1000) // 3_600_000 * 3_600_000
            observed = message((3, BACKOFF), (7, failure)) if fails else message((3, RUNNING), (4, 1), (8, started))
            identity = number * self.per_app + slot
            node = f"{identity % len(self.nodes):032x}"
            fields.append((4, message((1, identity), (2, key), (3, "web"), (4, slot), (5, 1), (7, node), (12, observed))))
        fields.append((6, message((1, "web"), (2, self.per_app), (3, self.per_app - bool(failure)))))
        if failure:
            fields.append((7, f"app-{number}/web.1 {failure}"))
        return message(*fields)

    def prepare(self, failure: str) -> bytes:
        return message((1, self.app(0, failure))) + self.others + message(*((2, node) for node in self.nodes))

    def publish(self, status: bytes) -> None:
        with self.changed:
            self.status = status
            self.changed.notify_all()

    def answer(self, method: str, context: Any) -> Iterator[bytes]:
        if method.endswith("Nodes/List"):
            yield message(*((1, message((1, node), (2, message((2, 24_000_000_000))), (4, "worker"))) for node in self.nodes))
        elif method.endswith("Tenants/WhoAmI"):
            yield message((1, message((2, "administrator"), (3, 1))), (2, "default"))
        elif not method.endswith(("Apps/Status", "Events/Watch")):
            yield b""
        else:
            sent = None
            while context.is_active():
                with self.changed:
                    if self.status is sent:
                        self.changed.wait(1)
                    previous, sent = sent, self.status
                if sent is not previous and method.endswith("Status"):
                    yield sent

    def service(self, call: Any) -> Any:
        return grpc.unary_stream_rpc_method_handler(lambda _, context: self.answer(call.method, context))


@contextlib.contextmanager
def dashboard(api: FakeApi) -> Iterator[tuple[str, int]]:
    """Yields the login URL and the process id."""
    with tempfile.TemporaryDirectory() as folder:
        address = f"unix://{folder}/api.sock"
        server = grpc.server(ThreadPoolExecutor(16), handlers=[api])
        server.add_insecure_port(address)
        server.start()
        command = [NODECTL, "dashboard", "--no-open", "--addr", address]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
            assert process.stdout
            try:
                yield process.stdout.readline().strip(), process.pid
            finally:
                process.terminate()
                server.stop(0).wait()


class Session:
    def __init__(self, url: str) -> None:
        origin, code = url.split("/ui/login#")
        self.host = origin.removeprefix("http://")
        connection = http.client.HTTPConnection(self.host)
        connection.request("POST", "/ui/login", code, {"Origin": origin})
        self.cookie = connection.getresponse().headers["set-cookie"].split(";")[0]

    def get(self, path: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.host, timeout=60)
        connection.request("GET", path, headers={"Cookie": self.cookie, "Connection": "close"})
        response = connection.getresponse()
        assert response.status == 200, path
        return response


def wait_for(stream: http.client.HTTPResponse, text: str) -> None:
    if not any(text.encode() in line for line in stream):
        raise SystemExit(f"the stream ended without {text!r}")


def resident_mb(pid: int) -> float:
    return int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) * 4096 / 1e6


def measure(instances: int, changes: int) -> None:
    api = FakeApi(instances)
    with dashboard(api) as (url, pid):
        session = Session(url)
        assets = sum(len(session.get(f"/ui/assets/{name}").read()) for name in ASSETS)
        page = session.get("/ui").read()
        if b"app-0" not in page:
            raise SystemExit("the first page does not list the apps")
        started = time.monotonic()
        session.get("/ui/apps/app-0").read()
        print(f"{instances} instances")
        print(f"  first visit {(len(page) + assets) / 1000:.0f} kB, of which assets {assets / 1000:.0f} kB")
        print(f"  app page in {(time.monotonic() - started) * 1000:.0f} ms")

        stream, delays = session.get("/ui?live=stream"), []
        for number in range(1, changes + 1):
            status = api.prepare(f"failure {number}.")
            # Some changes land inside the pause between two updates.
            time.sleep(random.uniform(0, 0.4))
            started = time.monotonic()
            api.publish(status)
            wait_for(stream, f"failure {number}.")
            delays.append((time.monotonic() - started) * 1000)
        delays.sort()
        print(f"  change to stream p50 {delays[changes // 2]:.0f} ms, p99 {delays[changes * 99 // 100]:.0f} ms ({changes} changes)")

        before = resident_mb(pid)
        viewers = [session.get("/ui?live=stream") for _ in range(100)]
        api.publish(api.prepare("the last failure"))
        for viewer in viewers:
            wait_for(viewer, "the last failure")
        print(f"  100 viewers add {resident_mb(pid) - before:.1f} MB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--changes", type=int, default=200)
    parser.add_argument("--serve", type=int, metavar="INSTANCES")
    arguments = parser.parse_args()
    if arguments.serve:
        with dashboard(FakeApi(arguments.serve)) as (url, _), contextlib.suppress(KeyboardInterrupt):
            print(url, flush=True)
            threading.Event().wait()
        return
    for instances in (300, 10_000):
        measure(instances, arguments.changes)


if __name__ == "__main__":
    main()
