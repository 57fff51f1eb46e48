#!/usr/bin/env python3
"""Replays the guides in docs/ on real nodes, and compares the output with the page. Needs root.

README.md, beside this file, describes what a page may contain.
"""

import argparse
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

HERE = Path(__file__).resolve().parent
DOCS = HERE.parent.parent / "docs"
# No traffic can leave these namespaces, and every process ends with the shell.
ISOLATION = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
PAGE_TIMEOUT = ["timeout", "--foreground", "--signal=KILL", "15m"]
PATIENCE_SECONDS = 60

STEP = re.compile(r"^<!-- replay: ([^\n]*) -->$|^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
FILE_NAME = re.compile(r"# ([\w/-]+\.\w+)\n")
# A reader would repeat these commands while the cluster settles.
QUERY = re.compile(r"curl |nodectl (\w[\w-]* ){0,2}(ls|show|status|why|logs|history|top|metrics)\b")
# Values that differ between runs. Counts, release numbers and HTTP statuses must match.
VARYING = re.compile(
    r"""nodectl1-\S+ | SHA256:\S+ | ^token\ \w+: | \b[0-9a-f]{6,}\b     # keys and ids
    | \btrust-\S+ | ^trust\ \w+:                                      # a trust's name and id
    | (\b\d+\ )?\bnode-\d                                             # a node, or a trash id and its node
    | \.\d:(?=\ node-\d\ ->)                                          # the slot that a rebalance moves
    | \.\d(?=\ cannot\ run)                                           # the slot that has no node
    | \b\d{4}-\d\d-\d\dT? | \d\d:\d\d:[\d.]+Z?                        # dates and times
    | \b\d+(\.\d+){2,3}                                               # versions and addresses
    | (?<=postgres\ )\d+\.\d+                                         # this machine's Postgres
    | (?<=--id\ )\d+\b                                                # a trash id in a command
    | (?<=session\ )\d+ | (?<=kill\ main\ )\d+                        # a session of Postgres
    | (?<=new\ error\ )\d+                                            # the count of a repeating line
    | /\d+(?=\ \d+\ M?B/)                                             # the machine's cores
    | \b(\d+(\.\d+)?\ ?(?![0-9a-f]{6})                                # a number, unless an id follows,
        (ms|min|[smhd]|[kMGT]?B|%)(?![a-z])\ ?)+                      # with a unit of time, size or share
    """,
    re.VERBOSE,
)


class Mismatch(Exception):
    pass


class Terminal:
    """One shell, so that a directory or variable lasts until the end of the page."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.shell = subprocess.Popen(
            [*PAGE_TIMEOUT, *ISOLATION, "bash", "-o", "pipefail"],
            cwd=root,
            env={"PATH": f"{root}/bin:{os.environ['PATH']}", "HOME": str(root), "LANG": "C.UTF-8"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, command: str) -> tuple[int, str]:
        assert self.shell.stdin and self.shell.stdout
        line = f"eval {shlex.quote(command)} </dev/null >~/output 2>&1; echo $?"
        print(line, file=self.shell.stdin, flush=True)
        status = self.shell.stdout.readline()
        output = (self.root / "output").read_text()
        if not status:
            raise Mismatch(f"`{command}` did not return:\n{output}")
        return int(status), "".join(f"{line.rstrip()}\n" for line in output.splitlines())

    def prepare(self, command: str) -> None:
        status, output = self.run(command)
        if status != 0:
            raise Mismatch(f"`{command}` exited with {status}:\n{output}")

    def close(self) -> None:
        """Only the cgroups outlast the namespaces. They are named after the nodes' ids."""
        self.shell.communicate()
        cgroups = Path("/sys/fs/cgroup")
        for identity in self.root.glob("lib/**/identity"):
            for tag in re.findall(r"^node (\w{6})", identity.read_text(), re.MULTILINE):
                for top in [*cgroups.glob(f"nodectl-{tag}"), *cgroups.glob(f"*/nodectl-{tag}")]:
                    for directory, _, _ in os.walk(top, topdown=False):
                        with suppress(OSError):
                            os.rmdir(directory)


def normalize(line: str) -> str:
    return "".join(VARYING.sub("#", " ".join(line.split())).split())


def missing_lines(shown: str, output: str) -> list[str]:
    """Instances start in any order, so the order of the lines is not compared."""
    printed = [normalize(line) for line in output.splitlines()]
    missing = []
    for line in shown.splitlines():
        if normalize(line) in printed:
            printed.remove(normalize(line))
        elif line.strip() != "...":
            missing.append(line)
    return missing


def check(terminal: Terminal, command: str, shown: str) -> str:
    """Returns the output that belongs on the page."""
    if shown == "?\n":
        return terminal.run(command)[1]

    should_fail = bool(re.search(r"^error:", shown, re.MULTILINE))
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        status, output = terminal.run(command)
        (terminal.root / "shown").write_text(output)
        missing = missing_lines(shown, output)
        if not missing and (status != 0) == should_fail:
            return shown
        if not QUERY.match(command) or time.monotonic() > deadline:
            raise Mismatch(f"`{command}` exited with {status}, and lacks {missing}:\n{output}")
        time.sleep(1)


def perform(terminal: Terminal, step: re.Match[str]) -> str:
    """Returns the step's text, with any output that was recorded."""
    preparation, language, block = step.groups()
    if preparation:
        terminal.prepare(preparation)
    elif language == "console":
        block = COMMAND.sub(lambda it: f"$ {it[1]}\n{check(terminal, it[1], it[2])}", block)
        return f"```console\n{block}```"
    else:
        (terminal.root / "block").write_text(block)
        if name := FILE_NAME.match(block):
            terminal.prepare(f"install -D -m 644 ~/block {name[1]}")
    return step[0]


def replay(binary: Path, page: Path, record: bool) -> None:
    text = page.read_text()
    if "\n?\n" in text and not record:
        raise Mismatch("an output is missing: run with --record")

    with tempfile.TemporaryDirectory(prefix="manual-") as scratch:
        root = Path(scratch)
        (root / "bin").mkdir()
        (root / "bin/nodectl").symlink_to(binary)
        terminal = Terminal(root)
        try:
            terminal.prepare(f". {shlex.quote(str(HERE / 'setup.sh'))} && prepare_machine")
            recorded = STEP.sub(lambda step: perform(terminal, step), text)
        finally:
            terminal.close()
    if recorded != text:
        page.write_text(recorded)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("pages", type=Path, nargs="*", help="default: all with a replay comment")
    parser.add_argument("--record", action="store_true", help="replace each `?` with the output")
    arguments = parser.parse_args()

    guides = [page for page in sorted(DOCS.glob("*.md")) if "<!-- replay: " in page.read_text()]
    status = 0
    for page in arguments.pages or guides:
        try:
            replay(arguments.binary.resolve(), page, arguments.record)
            print(f"ok   {page.name}", flush=True)
        except Mismatch as mismatch:
            print(f"FAIL {page.name}: {mismatch}", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
