#!/usr/bin/env python3
"""Measures one node's log archive: loss at a steady rate, search time beside zstdgrep, and the node's memory.

--rate lines a second are written to an app's standard output, up to --megabytes. The same lines, compressed
with zstd, are zstdgrep's input. Debian: busybox-static iproute2 zstd.
"""

import argparse
import contextlib
import os
import random
import subprocess
import threading
import time
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from statistics import median

import common

PATTERNS = ["connection refused", "status=50[0-9] .*user=42[0-9]{2}$"]
TICKS_PER_SECOND = 20
ROUNDS = 3


def write_lines(path: Path, size: int) -> int:
    """Writes request logs of about `size` bytes, and returns the number of lines."""
    choose = random.Random(1)
    count = 0
    with path.open("w") as file:
        while file.tell() < size:
            for _ in range(10_000):
                status = 500 + choose.randrange(4) if choose.random() < 0.01 else 200
                message = "connection refused" if choose.random() < 0.0001 else "request completed"
                file.write(
                    f'{count} level=info msg="{message}" path=/items/{choose.randrange(100_000)} status={status} '
                    f"ms={choose.randrange(900)} id={choose.getrandbits(32):08x} user={choose.randrange(10_000)}\n"
                )
                count += 1
    return count


def memory_megabytes(pid: int) -> float:
    """Resident memory that is not backed by a file."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) * 1024 / 1e6


def stdout_of(marker: str) -> Path:
    """The standard output of the process that has `marker` among its arguments."""
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if marker.encode() in (process / "cmdline").read_bytes().split(b"\0"):
                return process / "fd/1"
    raise common.Failed("the app is not running")


def feed(stdout: Path, lines: Path, rate: int) -> float:
    """Writes the lines to `stdout` at `rate` a second, and returns the seconds that took."""
    with stdout.open("wb") as pipe, lines.open("rb") as file:
        start, sent = time.monotonic(), 0
        while chunk := list(islice(file, rate // TICKS_PER_SECOND)):
            pipe.write(b"".join(chunk))
            sent += len(chunk)
            time.sleep(max(0.0, start + sent / rate - time.monotonic()))
    return time.monotonic() - start


def count_missing(command: list[str], environment: dict[str, str], lines: Path) -> int:
    """The number of lines that the output of `command` lacks, or has altered or out of order."""
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as logs, lines.open("rb") as file:
        assert logs.stdout
        missing, found = 0, logs.stdout.readline()
        for line in file:
            if line == found:
                found = logs.stdout.readline()
            else:
                missing += 1
        if found:
            raise common.Failed(f"a line that the app did not write: {found!r}")
    return missing


def timed(search: Callable[[], str]) -> tuple[float, str]:
    seconds = []
    for _ in range(ROUNDS):
        start = time.monotonic()
        output = search()
        seconds.append(time.monotonic() - start)
    return median(seconds), output


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rate", type=int, default=50_000)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox", "zstd", "zstdgrep")

    with common.nodectl() as (nodectl, node, data):
        root = Path(data).parent
        environment = {**os.environ, "NODECTL_ADDR": f"unix://{data}/api.sock"}
        lines = root / "lines"
        count = write_lines(lines, args.megabytes * 1_000_000)
        common.run("zstd", "-q", str(lines))

        marker = f"bench-logs-{os.getpid()}"
        command = ("httpd", "-f", "-p", "8080", "-h", "/www", "-r", marker)
        nodectl("image", "load", common.busybox_archive(f"{root}/image.tar", command=command))
        nodectl("deploy", "--image", "shop:1", "--name", "shop")
        time.sleep(3)
        samples, done = [memory_megabytes(node.pid)], threading.Event()

        def sample() -> None:
            while not done.wait(0.1):
                samples.append(memory_megabytes(node.pid))

        threading.Thread(target=sample, daemon=True).start()
        seconds = feed(stdout_of(marker), lines, args.rate)
        time.sleep(1)
        while_writing = max(samples) - samples[0]

        missing = count_missing([common.NODECTL, "logs", "shop", "--since", "1d"], environment, lines)
        stored = sum(file.stat().st_size for file in Path(data, "log-archive").rglob("*") if file.is_file())
        print(common.machine())
        print(f"{count} lines at {count / seconds:.0f} a second: {missing} missing (target: 0 at 50,000)")
        print(f"{lines.stat().st_size / 1e6:.0f} MB stored in {stored / 1e6:.0f} MB")

        for pattern in PATTERNS:
            ours, found = timed(lambda: nodectl("logs", "shop", "--grep", pattern))  # noqa: B023
            theirs, expected = timed(lambda: common.run("zstdgrep", "-E", pattern, f"{lines}.zst"))  # noqa: B023
            if found != expected:
                raise common.Failed(f"the results for {pattern!r} differ")
            print(
                f"{pattern!r}, {len(found.splitlines())} lines: {ours:.2f} s, zstdgrep {theirs:.2f} s, "
                f"ratio {ours / theirs:.2f} (target: at most 2)"
            )

        done.set()
        print(
            f"node memory: {samples[0]:.0f} MB before, up by {while_writing:.1f} MB while writing and by "
            f"{max(samples) - samples[0]:.1f} MB with searches (target: at most 20)"
        )


if __name__ == "__main__":
    main()
