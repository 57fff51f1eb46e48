#!/usr/bin/env python3
"""Idle memory that the kernel cannot reclaim (anonymous plus shared), beside dockerd + containerd, with ten
instances of the same image on both sides. `--alone` leaves Docker out. Debian: docker.io."""

import contextlib
import json
import re
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from common import busybox_archive, docker, machine, need, nodectl, own_network, until

COUNT = 10
SETTLE_S = 10
MANIFEST = f"""app = "shop"
image = "shop:1"

[process.web]
count = {COUNT}
cpu = "10m"
memory = "32MB"
port = 8080
"""


def children(parent: int | None, match: Callable[[list[str]], bool]) -> list[int]:
    """The processes whose arguments match; with `parent`, only its children."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            arguments = (process / "cmdline").read_text(errors="replace").split("\0")
            its_parent = int((process / "stat").read_text().rsplit(")", 1)[1].split()[1])
            if parent in (None, its_parent) and match(arguments):
                found.append(int(process.name))
    return found


def rollup_bytes(pid: int, *fields: str) -> int:
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    return sum(int(size) * 1024 for field in fields for size in re.findall(rf"^{field}:\s+(\d+)", text, re.MULTILINE))


def memfd_bytes(pids: list[int]) -> int:
    """The memfds that the processes run from or hold open. Each counts once and whole, mapped or not."""
    sizes = {}
    for pid in pids:
        for link in [Path(f"/proc/{pid}/exe"), *Path(f"/proc/{pid}/fd").iterdir()]:
            with contextlib.suppress(OSError):
                if str(link.readlink()).startswith("/memfd:"):
                    sizes[link.stat().st_ino] = link.stat().st_blocks * 512
    return sum(sizes.values())


def anonymous_mb(pids: list[int]) -> float:
    return sum(rollup_bytes(pid, "Anonymous", "Swap") for pid in pids) / 1e6


def shared_mb(pids: list[int]) -> float:
    return max(sum(rollup_bytes(pid, "Pss_Shmem") for pid in pids), memfd_bytes(pids)) / 1e6


def report(name: str, daemons: list[int], shims: list[int]) -> tuple[float, float]:
    """Prints and returns the megabytes of the daemons together, and of one shim."""
    if len(shims) != COUNT:
        sys.exit(f"{name}: found {len(shims)} shims, not {COUNT}")

    anonymous, shared, shim = anonymous_mb(daemons), shared_mb(daemons), anonymous_mb(shims) / COUNT
    parts = " + ".join(f"{anonymous_mb([pid]):.1f}" for pid in daemons)
    files = sum(rollup_bytes(pid, "Pss_File") for pid in daemons) / 1e6
    print(
        f"{name}: {anonymous + shared:.1f} MB, of which {parts} anonymous and {shared:.1f} shared; "
        f"besides {files:.1f} MB of reclaimable file pages; each shim {shim:.2f} MB anonymous"
    )
    return anonymous + shared, shim


def measure_nodectl(archive: str) -> tuple[float, float]:
    with nodectl() as (client, node, data):
        client("image", "load", archive)
        manifest = Path(data).parent / "nodectl.toml"
        manifest.write_text(MANIFEST)
        client("deploy", "-f", str(manifest))

        def are_ready() -> bool:
            instances = json.loads(client("status", "shop", "-o", "json"))["apps"][0]["instances"]
            return [instance["ready"] for instance in instances] == [True] * COUNT

        until("all are ready", are_ready)
        time.sleep(SETTLE_S)
        proxies = children(node.pid, lambda arguments: arguments[1:2] == ["proxy"])
        shims = children(node.pid, lambda arguments: arguments[1:2] == ["shim"])
        return report("node and proxy", [node.pid, *proxies], shims)


def measure_docker(archive: str) -> tuple[float, float]:
    with docker() as (client, daemon):
        client("load", "-i", archive)
        client("service", "create", "--detach", "--no-resolve-image", f"--replicas={COUNT}", "--name=shop", "shop:1")
        until("all run", lambda: len(client("ps", "-q").split()) == COUNT)
        time.sleep(SETTLE_S)

        ids = set(client("ps", "-q", "--no-trunc").split())
        containerd = children(daemon.pid, lambda arguments: arguments[0].endswith("containerd"))
        shims = children(None, lambda arguments: "containerd-shim" in arguments[0] and not ids.isdisjoint(arguments))
        return report("dockerd and containerd", [daemon.pid, *containerd], shims)


def main() -> None:
    own_network()
    is_alone = "--alone" in sys.argv
    if not is_alone:
        need("docker", "dockerd")

    print(machine())
    with tempfile.TemporaryDirectory() as directory:
        archive = busybox_archive(f"{directory}/shop.tar")
        ours, shim = measure_nodectl(archive)
        print(f"node and proxy {ours:.1f} MB (wanted: at most 30); a shim {shim:.2f} MB")
        if not is_alone:
            theirs, their_shim = measure_docker(archive)
            print(f"{ours / theirs:.2f} of dockerd + containerd; a shim {shim / their_shim:.2f} of containerd's")


if __name__ == "__main__":
    main()
