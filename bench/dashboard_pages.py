#!/usr/bin/env python3
"""Measures the time in which each page and dialog of a real node's dashboard opens beside 1,000 apps. The target is 200 ms.

A dialog's time includes its plan. The browser's own rendering is not included. Ten of the apps run an instance, and the
others have a count of 0, so that one machine holds them. Debian: busybox-static.
"""

import argparse
import http.client
import json
import socket
import time

import common

RUNNING_APPS = 10
TARGET_MS = 200
MANIFEST = """app = "app-{number}"
image = "shop:1"
env.VERSION = "{version}"
[process.web]
port = 8080
count = {count}
memory = "32MB"
stop.signal = "KILL"
"""
PAGES = ["", "apps", "nodes", "databases", "volumes", "backups", "activity", "alerts", "operations", "audit", "access", "new"]
TABS = ["", "releases", "config", "routes", "settings", "metrics", "incidents"]
# The action, its button's parameters, and its fields.
DIALOGS = [
    ("stop", "app=app-0", ""),
    ("restart", "target=app-0", ""),
    ("scale", "app=app-0", "count.web=2&was.web=1"),
    ("rollback", "app=app-0&release=1", ""),
    ("redeploy", "app=app-0", ""),
    ("config-set", "app=app-0&name=A", "value=1&deploy=on"),
    ("maintenance-on", "app=app-0", ""),
    ("remove", "app=app-0", ""),
]


def send(data: str, path: str, body: str | None = None) -> str:
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(f"{data}/api.sock")
    headers = {"Origin": "https://localhost"} if path.startswith("/ui") else {}
    connection.request("GET" if body is None else "POST", path, body, headers)
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    if response.status != 200 or "No plan" in text:
        raise common.Failed(f"{path}: {response.status} {text[:300]}")
    return text


def deploy(data: str, number: int, version: int) -> None:
    text = MANIFEST.format(number=number, version=version, count=int(number < RUNNING_APPS))
    send(data, "/api/v1/Apps/Deploy", json.dumps({"manifest": {"text": text}, "force": True}))


def measure(data: str, name: str, requests: list[tuple[str, str | None]], rounds: int) -> None:
    times = []
    for _ in range(rounds):
        started = time.monotonic()
        for path, body in requests:
            send(data, path, body)
        times.append((time.monotonic() - started) * 1000)
    median = common.median(times)
    print(f"{name:32} {median:7.0f} {max(times):7.0f}{'  above the target' if median > TARGET_MS else ''}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--apps", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    common.own_network()

    with common.nodectl() as (nodectl, _, data):
        nodectl("image", "load", common.busybox_archive(f"{data}.tar"))
        for number in range(arguments.apps):
            deploy(data, number, 1)
        deploy(data, 0, 2)
        common.until("the rollouts have ended", lambda: "deploying" not in nodectl("app", "ls"), 600)

        print(f"{arguments.apps} apps on {common.machine()}\n{'ms':32} {'median':>7} {'max':>7}")
        for page in PAGES + [f"apps/app-0?tab={tab}" for tab in TABS]:
            measure(data, f"/ui/{page}", [(f"/ui/{page}".rstrip("/"), None)], arguments.rounds)
        for action, parameters, fields in DIALOGS:
            requests = [(f"/ui/do/{action}?{parameters}", None), (f"/ui/do/try/{action}", f"{parameters}&{fields}")]
            measure(data, f"dialog {action}", requests, arguments.rounds)


if __name__ == "__main__":
    main()
