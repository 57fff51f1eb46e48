#!/usr/bin/env python3
"""Times a `git push` of one changed line, from its start until the app serves that line.

The push goes over SSH to one node, and builds a Dockerfile with one COPY. Set NODECTL to choose the
binary. Debian: git openssh-client busybox-static iproute2.
"""

import argparse
import http.client
import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import median

import common

DOCKERFILE = "FROM base:1\nEXPOSE 8080\nSTOPSIGNAL SIGKILL\nCOPY page /www/index.html\n"


def ssh_is_open() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", 7422)) == 0


def served_page() -> str:
    with closing(
        http.client.HTTPConnection("127.0.0.1", 8080, timeout=30)
    ) as connection:
        connection.request("GET", "/", headers={"Host": "shop.localhost"})
        return connection.getresponse().read().decode()


def timed_push(line: str) -> float:
    """Commits `line` as the page and returns the seconds from the push until it is served."""
    Path("page").write_text(line)
    common.run("git", "add", ".")
    common.run(
        "git",
        "-c",
        "user.name=bench",
        "-c",
        "user.email=bench@example.com",
        "commit",
        "-m",
        line,
    )
    with ThreadPoolExecutor() as pool:
        start = time.monotonic()
        push = pool.submit(common.run, "git", "push", "nodectl", "main")
        common.until(
            "the new page",
            lambda: served_page() == line or (push.done() and push.exception()),
        )
        seconds = time.monotonic() - start
        push.result()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    common.own_network()
    common.need("git", "ssh", "busybox")
    with common.nodectl() as (nodectl, _, data):
        root = Path(data).parent
        nodectl("image", "load", common.busybox_archive(f"{root}/base.tar", "base:1"))
        common.run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", f"{root}/key")
        nodectl("git", "key", "add", f"{root}/key.pub")
        known_hosts = (
            f"-o UserKnownHostsFile={root}/known -o StrictHostKeyChecking=accept-new"
        )
        os.environ["GIT_SSH_COMMAND"] = f"ssh -F none -i {root}/key {known_hosts}"
        common.run("git", "init", "-b", "main", f"{root}/shop")
        os.chdir(root / "shop")
        Path("Dockerfile").write_text(DOCKERFILE)
        common.run(
            "git", "remote", "add", "nodectl", "ssh://git@127.0.0.1:7422/shop.git"
        )
        common.until("the SSH port", ssh_is_open)
        first, *later = [
            timed_push(f"version {number}") for number in range(args.rounds + 1)
        ]
        print(common.machine())
        print(
            f"first push {first:.2f} s; one changed line {median(later):.2f} s (median; target 3 s)"
        )


if __name__ == "__main__":
    main()
