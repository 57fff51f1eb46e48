#!/usr/bin/env python3
"""Measures the deploys of a large source after a small change, beside `rsync -a` of the same tree.

Set NODECTL to choose the binary. Needs root, rsync and busybox-static.
"""

import argparse
import os
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import common

DOCKERFILE = 'FROM base:1\nCOPY . /www/\nSTOPSIGNAL KILL\nEXPOSE 8080\n'


def write_code(root: Path) -> None:
    """30,000 files of 160 MB in all."""
    numbers = random.Random(1)
    for number in range(30_000):
        file = root / f"part{number % 30}/module{number % 600}/{number}.js"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(numbers.randbytes(numbers.randrange(5300)).hex())


def write_pictures(root: Path) -> None:
    """30 MB."""
    (root / "pictures").mkdir(parents=True)
    for number in range(100):
        (root / f"pictures/{number}.jpg").write_bytes(os.urandom(300_000))


def seconds(work: Callable[[], object]) -> float:
    start = time.monotonic()
    work()
    return time.monotonic() - start


def kept_bytes(directory: str) -> int:
    directories = [path for name in ["images", "tasks"] if (path := Path(directory, name)).exists()]
    return int(common.run("du", "-scB1", *map(str, directories)).split()[-2])


def measure(write: Callable[[Path], None], has_dockerfile: bool, rounds: int) -> str:
    with tempfile.TemporaryDirectory() as temporary, common.nodectl() as (client, _, data):
        source = Path(temporary, "shop")
        page = source / "index.html"
        write(source)
        page.write_text("first")
        if has_dockerfile:
            common.busybox_archive(f"{temporary}/base.tar", "base:1")
            client("image", "load", f"{temporary}/base.tar")
            (source / "Dockerfile").write_text(DOCKERFILE)

        def both() -> tuple[float, float]:
            ours = seconds(lambda: client("deploy", str(source)))
            return ours, seconds(lambda: common.run("rsync", "-a", "--delete", f"{source}/", f"{temporary}/copy"))

        def change(number: int) -> tuple[float, float]:
            page.write_text("changed " * (number + 1))
            return both()

        times = {"first": [both()], "unchanged": [both() for _ in range(rounds)]}
        before = kept_bytes(data)
        times["one line"] = [change(number) for number in range(rounds)]
        kept = (kept_bytes(data) - before) / rounds

    parts = [
        f"{name} {median(ours for ours, _ in pairs):.2f} s (rsync {median(peer for _, peer in pairs):.2f} s)"
        for name, pairs in times.items()
    ]
    return f"{', '.join(parts)}, {kept / 1e6:.2f} MB kept for each change"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    rounds = parser.parse_args().rounds
    common.need("rsync")
    common.own_network()
    print(common.machine())

    for name, write in {"30,000 files": write_code, "30 MB of pictures": write_pictures}.items():
        for method, has_dockerfile in {"site": False, "Dockerfile": True}.items():
            print(f"{name}, {method}: {measure(write, has_dockerfile, rounds)}", flush=True)


if __name__ == "__main__":
    main()
