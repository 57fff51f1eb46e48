#!/usr/bin/env python3
"""The CPU time of everyday chores, beside the tools that a user would pick instead. Debian: restic busybox-static.

Copies, exports and backs up a tree of many small files and one large one, and stores and prints a log. Everything runs
in one PID namespace, all of whose CPU time counts: the client, the node, and the containers. Each figure is the
median of the rounds, each of which has a new node.

  cargo build --release && bench/chores.py [--binary FILE] [--files 15000] [--lines 500000] [--rounds 3]"""

import argparse
import contextlib
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from common import NODECTL, busybox_archive, machine, need, nodectl, own_network

MEGABYTE = 1_000_000
LARGE_FILE_BYTES = 100 * MEGABYTE
OUTPUT = "busybox dd if=/dev/zero bs=1M count=300"
STORAGE_APP = """app = "files"
image = "shop:1"
[process.web]
stop = { grace = "1s" }
port = 8080
memory = "1GB"
volumes = ["data:/data"]
"""


def enter_pid_namespace() -> None:
    if os.getpid() != 1:
        flags = ["--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", ["unshare", *flags, sys.executable, *sys.argv])


def cpu_seconds() -> float:
    """Of all processes, with the children that they have waited for."""
    ticks = 0
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            fields = path.read_text().rpartition(")")[2].split()
        except OSError:
            continue
        ticks += sum(int(field) for field in fields[11:15])
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(script: str) -> float:
    # Otherwise a chore that flushes its files would also write those of the one before.
    os.sync()
    before = cpu_seconds()
    command = ["bash", "-o", "pipefail", "-ec", script]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode != 0:
        sys.exit(f"{script}: {done.stderr[-500:]}")
    return cpu_seconds() - before


def fill(tree: Path, files: int) -> None:
    """The small files compress to about a quarter, like source code, and the large one not at all."""
    dice = random.Random(1)
    words = [dice.randbytes(dice.randrange(1, 6)).hex() for _ in range(2000)]
    lines = [" ".join(dice.choices(words, k=8)) for _ in range(20_000)]
    for number in range(files):
        path = tree / f"{number % 10}/{number % 100}/{number % 1000}/{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        own_lines = dice.sample(lines, 120)
        path.write_text("\n".join(dice.choices(own_lines, k=int(dice.expovariate(1 / 300)))))
    (tree / "large").write_bytes(os.urandom(LARGE_FILE_BYTES))


def chores(lines: int) -> list[tuple[str, str, str, str]]:
    """Each with its script, the name of its peer, and that one's script. A later chore needs the earlier ones."""
    awk = f'BEGIN {{ for (i = 0; i < {lines}; i++) print "level=info msg=placed user=" (i * 7919) % 100003 " order=" i }}'
    write_lines = f"busybox awk '{awk}'"
    command = json.dumps(["sh", "-c", f"{write_lines}; echo finished; sleep 9999"])
    Path("talk.toml").write_text(f'app = "talk"\nimage = "shop:1"\n[process.worker]\nstop = {{ grace = "1s" }}\ncommand = {command}\n')

    # The pause gives the node time to archive the lines.
    store_log = "$NODECTL deploy -f talk.toml; until $NODECTL logs talk -n 1 | grep finished; do sleep 1; done; sleep 5"
    print_log = f"$NODECTL logs talk --since 1h >all.log; [ $(wc -l <all.log) -gt {lines} ]"
    print_gzip = "zcat log.gz | awk '{ print \"2027-01-01T00:00:00Z worker.1\", $0 }' >plain.log; wc -l <plain.log"
    back_up = "$NODECTL backups run files/data"
    return [
        ("app cp, in", "$NODECTL app cp tree files/web:/data/", "two tars", "mkdir a; tar c tree | tar x -C a"),
        ("app cp, out", "$NODECTL app cp files/web:/data/tree out", "two tars", "mkdir b; tar c tree | tar x -C b"),
        ("exec, 300 MB", f"$NODECTL exec files -- {OUTPUT} | wc -c", "three pipes", f"{OUTPUT} | cat | cat | wc -c"),
        ("volume export", "$NODECTL volume export files/data volume.tar", "tar", "tar c tree | cat >tree.tar"),
        ("first backup", back_up, "restic", "restic -q backup tree"),
        ("unchanged backup", back_up, "restic", "restic -q backup tree"),
        ("store a log", store_log, "tee, gzip -1", f"{write_lines} | tee plain.log | gzip -1 >log.gz"),
        ("print a log", print_log, "zcat, awk", print_gzip),
    ]


def run_round(tree: Path, lines: int) -> dict[tuple[str, str], tuple[float, float]]:
    """The CPU times of nodectl and of the peer, by the names of the chore and the peer."""
    with tempfile.TemporaryDirectory(prefix="bench-") as directory, contextlib.chdir(directory), nodectl() as (client, _, data):
        os.environ.update(
            NODECTL=NODECTL,
            NODECTL_ADDR=f"unix://{data}/api.sock",
            RESTIC_PASSWORD="bench",
            RESTIC_REPOSITORY=f"{directory}/restic",
            RESTIC_CACHE_DIR=f"{directory}/cache",
        )
        Path("files.toml").write_text(STORAGE_APP)
        client("image", "load", busybox_archive("shop.tar"))
        client("backups", "set", "--store", f"{directory}/store")
        client("deploy", "-f", "files.toml")
        measure("restic -q init")

        tree.rename("tree")
        # The first chore must not be the one that reads the files from the disk.
        measure("tar c tree | wc -c")
        times = {(name, peer): (measure(own), measure(other)) for name, own, peer, other in chores(lines)}
        Path("tree").rename(tree)
        return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=15_000)
    parser.add_argument("--lines", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=3)
    arguments = parser.parse_args()
    need("restic", "busybox")
    enter_pid_namespace()
    own_network()

    with tempfile.TemporaryDirectory(prefix="bench-") as directory:
        tree = Path(directory, "tree")
        fill(tree, arguments.files)
        size = sum(path.stat().st_size for path in tree.rglob("*") if path.is_file())
        rounds = [run_round(tree, arguments.lines) for _ in range(arguments.rounds)]

    print(f"{machine()}; {size // MEGABYTE} MB in {arguments.files + 1} files, {arguments.lines} log lines\n")
    print("| Chore | CPU | Peer | Its CPU | Ratio | Range |\n|---|---|---|---|---|---|")
    for name, peer in rounds[0]:
        pairs = [times[name, peer] for times in rounds]
        own, other = (statistics.median(column) for column in zip(*pairs))
        ratios = sorted(ours / max(theirs, 0.01) for ours, theirs in pairs)
        spread = f"{ratios[0]:.2f}-{ratios[-1]:.2f}"
        print(f"| {name} | {own:.2f} s | {peer} | {other:.2f} s | {statistics.median(ratios):.2f} | {spread} |")


if __name__ == "__main__":
    main()
