#!/usr/bin/env python3
"""Push and pull with skopeo over TLS, beside docker-registry, and the node's memory.

Each round starts both registries empty. skopeo verifies the digests of what it pulls. A push to nodectl
includes unpacking the image. --binary FILE selects nodectl.
Debian: docker-registry skopeo umoci openssl.
"""

import argparse
import signal
import subprocess
import tempfile
from pathlib import Path

from common import NODECTL, machine, median, need, own_network, run
from image_tools import (
    REFERENCE,
    copy,
    make_image,
    reference_registry,
    seconds,
    watch_memory,
)

NODE = "127.0.0.1:7400"


def push_and_pull(image: str, host: str, token: str) -> tuple[float, float]:
    remote = f"docker://{host}/bench:1"
    push = seconds(copy, image, remote, f"--dest-creds=bench:{token}")
    with tempfile.TemporaryDirectory() as folder:
        pull = seconds(copy, remote, f"dir:{folder}", f"--src-creds=bench:{token}")
    return push, pull


def measure_reference(image: str, folder: Path) -> tuple[float, float]:
    with reference_registry(folder, tls=True):
        return push_and_pull(image, REFERENCE, "unused")


def measure_node(image: str, data: str) -> tuple[float, float, float]:
    """Returns the seconds of the push and the pull, and megabytes of memory growth."""
    command = [NODECTL, "init", "--data-dir", data, "--advertise", NODE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            if not any(line.startswith("ready") for line in node.stdout or []):
                raise SystemExit("the node did not start")
            token = run(NODECTL, f"--addr=unix://{data}/api.sock", "user", "token", "add", "--kind=push", "--role=deployer")
            growth = watch_memory(node.pid)
            return *push_and_pull(image, NODE, token.strip()), growth()
        finally:
            node.send_signal(signal.SIGINT)
            node.communicate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    own_network()
    need("docker-registry", "skopeo", "umoci", "openssl")
    print(machine())

    ours: list[tuple[float, ...]] = []
    theirs: list[tuple[float, ...]] = []
    with tempfile.TemporaryDirectory() as layout:
        image = make_image(Path(layout), None, options.megabytes)
        for turn in range(2 * options.rounds):
            with tempfile.TemporaryDirectory() as folder:
                # The registries take turns to go first.
                if turn % 4 in (0, 3):
                    theirs.append(measure_reference(image, Path(folder)))
                else:
                    ours.append(measure_node(image, f"{folder}/data"))

    for column, action in enumerate(("push", "pull")):
        own, other = ([row[column] for row in side] for side in (ours, theirs))
        print(
            f"{action}: nodectl {median(own):.2f} s ({min(own):.2f} to {max(own):.2f}), "
            f"docker-registry {median(other):.2f} s ({min(other):.2f} to {max(other):.2f}), "
            f"ratio {median(own) / median(other):.2f} (target: at most 1)"
        )
    print(f"node memory +{max(row[2] for row in ours):.0f} MB (target: at most 64)")


if __name__ == "__main__":
    main()
