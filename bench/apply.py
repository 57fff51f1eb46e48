#!/usr/bin/env python3
"""Measures `nodectl apply --check` for a directory of unchanged apps, on one node.

Each app has a route and a config set. Debian: busybox-static iproute2.
"""

import argparse
import time
from pathlib import Path
from statistics import median

import common

MANIFEST = """app = "app-{number}"
image = "shop:1"
config = ["common"]
route = [{{ host = "app-{number}.example.test" }}]
process.web = {{ port = 8080, count = {count}, cpu = "1m", memory = "8MB" }}
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--apps", type=int, default=300)
    parser.add_argument("--instances", type=int, default=1, help="of each app")
    parser.add_argument("--runs", type=int, default=5)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox")

    with common.nodectl() as (nodectl, _, data):
        root = Path(data).with_name("apps")
        root.mkdir()
        nodectl("image", "load", common.busybox_archive(f"{root}/image.tar"))
        (root / "nodectl-cluster.toml").write_text('config.common.MODE = "live"\n')
        for number in range(args.apps):
            manifest = MANIFEST.format(number=number, count=args.instances)
            (root / f"app-{number}.toml").write_text(manifest)
        nodectl("apply", str(root))

        seconds = []
        for _run in range(args.runs):
            start = time.monotonic()
            nodectl("apply", str(root), "--check")
            seconds.append(time.monotonic() - start)

    print(common.machine())
    print(f"{args.apps} unchanged apps: median {median(seconds):.2f} s, maximum {max(seconds):.2f} s")


if __name__ == "__main__":
    main()
