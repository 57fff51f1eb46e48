#!/usr/bin/env python3
"""Pull and unpack time beside podman, from one local registry, and the node's memory.

The image is ROOTFS, by default a minimal Debian that is kept in target/bench, plus a layer of random bytes.
Both sides verify the layers' digests. --binary FILE selects nodectl.
Debian: podman docker-registry skopeo umoci mmdebstrap.
"""

import argparse
import tempfile
from pathlib import Path

from common import ROOT, machine, median, need, nodectl, own_network, run
from image_tools import (
    REFERENCE,
    copy,
    make_image,
    reference_registry,
    seconds,
    watch_memory,
)

IMAGE = f"{REFERENCE}/bench:1"


def minimal_debian() -> Path:
    rootfs: Path = ROOT / "target/bench/rootfs"
    if not rootfs.exists():
        need("mmdebstrap")
        rootfs.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=rootfs.parent) as folder:
            run("mmdebstrap", "--quiet", "--variant=minbase", "bookworm", f"{folder}/rootfs")
            Path(folder, "rootfs").rename(rootfs)
    return rootfs


def pull_with_nodectl() -> tuple[float, float]:
    """Returns seconds, and megabytes of memory growth."""
    with nodectl() as (client, node, _):
        growth = watch_memory(node.pid)
        return seconds(client, "image", "pull", IMAGE), growth()


def pull_with_podman() -> float:
    with tempfile.TemporaryDirectory() as folder:
        storage = [f"--{name}={folder}/{name}" for name in ("root", "runroot", "tmpdir")]
        podman = ["unshare", "--mount", "podman", "--storage-driver=overlay", *storage]
        return seconds(run, *podman, "pull", "--tls-verify=false", IMAGE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rootfs", type=Path, nargs="?")
    parser.add_argument("--megabytes", type=int, nargs="+", default=[300, 3000])
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    rootfs = options.rootfs or minimal_debian()
    own_network()
    need("podman", "docker-registry", "skopeo", "umoci")
    print(machine())
    for megabytes in options.megabytes:
        with tempfile.TemporaryDirectory() as folder, reference_registry(Path(folder)):
            copy(make_image(Path(folder), rootfs, megabytes), f"docker://{IMAGE}")
            runs = [(*pull_with_nodectl(), pull_with_podman()) for _ in range(options.runs)]
        ours, growth, theirs = zip(*runs, strict=True)
        print(
            f"{megabytes} MB: nodectl {median(ours):.2f} s, podman {median(theirs):.2f} s, "
            f"ratio {median(ours) / median(theirs):.2f} (target: at most 0.8); "
            f"node memory +{max(growth):.0f} MB (target: at most 64)"
        )


if __name__ == "__main__":
    main()
