#!/usr/bin/env python3
"""Push and pull with skopeo over TLS, beside docker-registry, and the node's memory.

A push to nodectl includes unpacking the image. --binary FILE selects nodectl.
Debian: docker-registry skopeo umoci openssl.
"""

import argparse
import signal
import subprocess
import tempfile
from pathlib import Path

from common import NODECTL, machine, need, own_network, run
from image_tools import (
    REFERENCE,
    copy,
    make_image,
    reference_registry,
    seconds,
    watch_memory,
)

NODE = "127.0.0.1:7400"


def push_and_pull(image: str, host: str, token: str) -> str:
    remote = f"docker://{host}/bench:1"
    push = seconds(copy, image, remote, f"--dest-creds=bench:{token}")
    with tempfile.TemporaryDirectory() as folder:
        pull = seconds(copy, remote, f"dir:{folder}", f"--src-creds=bench:{token}")
    return f"push {push:.2f} s, pull {pull:.2f} s"


def measure_node(image: str, data: str) -> str:
    command = [NODECTL, "init", "--data-dir", data, "--advertise", NODE]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as node:
        try:
            if not any(line.startswith("ready") for line in node.stdout or []):
                raise SystemExit("the node did not start")
            token = run(NODECTL, f"--addr=unix://{data}/api.sock", "token", "create", "--kind=push")
            growth = watch_memory(node.pid)
            return f"{push_and_pull(image, NODE, token.strip())}, memory +{growth():.0f} MB"
        finally:
            node.send_signal(signal.SIGINT)
            node.communicate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    options = parser.parse_args()
    own_network()
    need("docker-registry", "skopeo", "umoci", "openssl")
    print(machine())
    with tempfile.TemporaryDirectory() as folder:
        image = make_image(Path(folder), None, options.megabytes)
        with reference_registry(Path(folder), tls=True):
            print("docker-registry:", push_and_pull(image, REFERENCE, "unused"))
        print("nodectl:", measure_node(image, f"{folder}/data"))
    print("targets: no slower than docker-registry; memory at most +64 MB")


if __name__ == "__main__":
    main()
