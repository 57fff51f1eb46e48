#!/usr/bin/env python3
"""Deploys one app again and again on one node, and reports how its state, disk and memory grow.

Each deploy changes a variable, replaces the instance, and must then be served. The state's size is that of
`nodectl backups export`. It includes the audit log, which gets two entries for each deploy and is full after 5,000, so
the default run is longer than that. Debian: busybox-static iproute2.
"""

import argparse
import functools
import http.client
import json
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import common
from cluster import loopback

COMMAND = ("sh", "-c", "echo $VERSION >/www/index.html; trap exit TERM; httpd -p 8080 -h /www; sleep 9999 & wait")
MANIFEST = """app = "shop"
image = "shop:1"
env = {{ VERSION = "{version}" }}
[process.web]
port = 8080
"""
SAMPLES = 7


class Sample(NamedTuple):
    deploys: int
    state_kb: float
    audit_entries: int
    disk_mb: float
    memory_mb: float


def served_version() -> int:
    connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=30)
    connection.request("GET", "/", headers={"Host": "shop.localhost"})
    body = connection.getresponse().read()
    connection.close()
    return int(body)


def wait_until_served(version: int) -> None:
    """The proxy can get its new table a moment after `deploy` has returned."""
    common.until(f"deploy {version} is served", lambda: served_version() == version, 5)


def memory_mb(pid: int) -> float:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return sum(int(fields[name].split()[0]) for name in ("RssAnon", "RssShmem")) * 1024 / 1e6


def measure(nodectl: Callable[..., str], deploys: int, pid: int, data: Path) -> Sample:
    memory = memory_mb(pid)
    backup = data.with_suffix(".backup")
    state_alone = ["--with-images=false", "--with-volumes=false"]
    nodectl("backups", "export", "--force", *state_alone, str(backup))
    audit = json.loads(nodectl("audit", "verify", "-o", "json"))
    entries = sum(log["entries"] for log in audit["logs"])
    # du still prints the total when it fails over a file that the node has just removed.
    du = ["du", "--summarize", "--one-file-system", "--block-size=1", str(data)]
    disk = int(subprocess.run(du, capture_output=True, check=False).stdout.split()[0])
    return Sample(deploys, backup.stat().st_size / 1e3, entries, disk / 1e6, memory)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--deploys", type=int, default=7_000)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox")

    print(common.machine())
    print("deploys  state kB  audit entries  data directory MB  node memory MB")
    with loopback(1) as cluster:
        nodectl = functools.partial(cluster.at, "node-1")
        root, data = Path(cluster.data), Path(cluster.socket("node-1")).parent
        nodectl("image", "load", common.busybox_archive(f"{root}/image.tar", command=COMMAND))
        manifest = root / "nodectl.toml"

        for version in range(1, args.deploys + 1):
            manifest.write_text(MANIFEST.format(version=version))
            nodectl("deploy", "-f", str(manifest))
            wait_until_served(version)

            if version % max(args.deploys // SAMPLES, 1) == 0:
                sample = measure(nodectl, version, cluster.processes["node-1"].pid, data)
                print("{:7}  {:8.0f}  {:13}  {:17.1f}  {:14.1f}".format(*sample), flush=True)


if __name__ == "__main__":
    main()
