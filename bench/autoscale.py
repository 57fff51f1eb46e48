#!/usr/bin/env python3
"""Autoscaling on one node: the reaction to a 5x load step, changes under steady load, the delay that
waking adds to an app's own start, failures among first requests, and idle memory. Debian: busybox-static.

usage: autoscale.py [--binary FILE] [--quick]"""

import asyncio
import collections
import json
import pathlib
import re
import resource
import sys
import time
from collections.abc import Callable
from typing import Any

import common

Client = Callable[..., str]

QUICK = "--quick" in sys.argv
RATE = 10
STEADY_SECONDS = 8 if QUICK else 60
SLEEPERS = 10 if QUICK else 50
BURST = 1000
SLEEPY = 'autoscale = { min = 0, max = 1, idle_after = "1s" }'


def deploy(client: Client, data: str, app: str, policy: str) -> None:
    manifest = pathlib.Path(data).with_name("nodectl.toml")
    process = 'port = 8080\ncpu = "10m"\nmemory = "64MB"\nstop = { signal = "KILL" }'
    manifest.write_text(f'app = "{app}"\nimage = "shop:1"\n[process.web]\n{process}\n{policy}\n')
    client("deploy", "-f", str(manifest))


def status(client: Client, app: str) -> Any:
    return json.loads(client("status", app, "-o", "json"))["apps"][0]


def wait_until_asleep(client: Client, app: str) -> None:
    while status(client, app)["instances"]:
        time.sleep(0.2)


async def request(app: str) -> bool:
    try:
        reader, writer = await asyncio.open_connection("127.0.0.1", 8080)
        writer.write(f"GET / HTTP/1.1\r\nHost: {app}.localhost\r\nConnection: close\r\n\r\n".encode())
        response = await reader.read()
        writer.close()
    except OSError:
        return False
    return response.startswith(b"HTTP/1.1 200")


async def offer(client: Client, rate: int, seconds: int) -> list[tuple[float, int]]:
    """Sends `rate` requests a second. Returns the wanted count at the start and at each change, with its time."""
    began = time.monotonic()
    counts: list[tuple[float, int]] = []

    async def send(number: int) -> None:
        await asyncio.sleep(number / rate)
        await request("shop")

    load = asyncio.gather(*map(send, range(rate * seconds)))
    while not load.done():
        wanted = (await asyncio.to_thread(status, client, "shop"))["processes"][0]["wanted"]
        if not counts or counts[-1][1] != wanted:
            counts.append((time.monotonic() - began, wanted))
        await asyncio.sleep(0.2)
    return counts


def measure_step(client: Client, data: str) -> None:
    deploy(client, data, "shop", f'autoscale = {{ max = 10, rate = {RATE}, down_after = "20s" }}')
    steady = asyncio.run(offer(client, RATE - 1, STEADY_SECONDS))
    print(f"steady load for {STEADY_SECONDS} s: {len(steady) - 1} changes")
    step = asyncio.run(offer(client, 5 * (RATE - 1), STEADY_SECONDS + 2))
    print("5x step: " + ", ".join(f"{count} instances at {at:.1f} s" for at, count in step))
    client("app", "rm", "shop")


def measure_waking(client: Client, data: str) -> None:
    apps = [f"sleeper-{number}" for number in range(SLEEPERS)]
    for app in apps:
        deploy(client, data, app, SLEEPY)
    for app in apps:
        wait_until_asleep(client, app)
    delays, failed = [], 0
    for app in apps:
        began = time.monotonic()
        failed += not common.answers("127.0.0.1:8080", f"{app}.localhost", timeout=60)
        delays.append((time.monotonic() - began) * 1000)
    # busybox httpd listens within a millisecond, so nearly all of this time is nodectl's.
    print(f"first response of {SLEEPERS} sleeping apps: median {common.median(delays):.0f} ms, "
          f"slowest {max(delays):.0f} ms, {failed} failed")

    async def burst() -> list[bool]:
        return await asyncio.gather(*(request(apps[number % SLEEPERS]) for number in range(BURST)))

    for app in apps:
        wait_until_asleep(client, app)
    print(f"{BURST} first requests at once: {asyncio.run(burst()).count(False)} failed")
    entries = [json.loads(line) for app in apps for line in client("logs", app, "--access", "-o", "json").splitlines()]
    for cause, count in collections.Counter(entry["cause"] for entry in entries if entry.get("cause")).items():
        print(f"  {count} in the access log: {cause}")


def memory_mb(node: int) -> float:
    """The proportional set size of the node and its proxy."""
    tasks = pathlib.Path(f"/proc/{node}/task").glob("*/children")
    children = [int(pid) for task in tasks for pid in task.read_text().split()]
    proxies = [pid for pid in children if b"\0proxy" in pathlib.Path(f"/proc/{pid}/cmdline").read_bytes()]
    rollups = [pathlib.Path(f"/proc/{pid}/smaps_rollup").read_text() for pid in [node, *proxies]]
    return sum(int(re.findall(r"^Pss:\s+(\d+)", text, re.MULTILINE)[0]) for text in rollups) / 1000


def main() -> None:
    common.own_network()
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    print(common.machine())
    with common.nodectl() as (client, node, data):
        client("image", "load", common.busybox_archive(str(pathlib.Path(data).with_name("image.tar"))))
        measure_step(client, data)
        print(f"idle node and proxy: {memory_mb(node.pid):.1f} MB")
        measure_waking(client, data)


if __name__ == "__main__":
    main()
