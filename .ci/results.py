#!/usr/bin/env python3
"""Keeps the latest result of each part of .ci/second-tier, with the hash of the files that the part depends on.

Run it at the top of the checkout. CONTRIBUTING.md, "The second tier", has the rules.
"""

import argparse
import hashlib
import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

RESULTS = Path(".ci/results.txt")

# Every file is an input unless a pattern excludes it, so a forgotten file can only cause an extra run.
NEVER_INPUTS = [str(RESULTS), ".github/*", ".ci/run", ".ci/lint", "docs/images/*", "justfile"]
RUST_TESTS = ["tests/*.rs", "tests/cli/*", "tests/sim/*", "tests/fixtures/release-*", "fuzz/*", ".ci/second-tier.txt"]
SCRIPT_TESTS = [
    f"tests/{suite}/*"
    for suite in [
        "arm64",
        "clustered",
        "company",
        "dashboard",
        "frameworks",
        "manual",
        "operator",
        "scaling",
        "servers",
        "ssh",
        "systemd",
        "templates",
    ]
]


def scripts_except(*used: str) -> list[str]:
    return [pattern for pattern in [*SCRIPT_TESTS, "tools/package"] if pattern not in used]


# The parts of the gate, each with the files that it does not read.
GATE = {
    "upgrades": [*scripts_except(), "bench/*", "*.md"],
    "crashes": [*scripts_except(), "bench/*", "*.md"],
    "ssh": [*RUST_TESTS, *scripts_except("tests/ssh/*"), "bench/*", "*.md"],
    "manual": [*RUST_TESTS, *scripts_except("tests/manual/*"), "bench/*"],
    "pgo": [*RUST_TESTS, *scripts_except("tests/clustered/*", "tools/package"), "*.md"],
    "systemd": [*RUST_TESTS, *scripts_except("tests/systemd/*", "tools/package"), "*.md"],
    "small-server": [*RUST_TESTS, *scripts_except("tests/systemd/*"), "docs/*.md"],
    "frameworks": [*RUST_TESTS, *scripts_except("tests/frameworks/*")],
    "arm64": [*RUST_TESTS, *scripts_except("tests/arm64/*"), "bench/*", "*.md"],
    "macos": [*RUST_TESTS, *scripts_except(), "bench/*", "*.md"],
}
# The text of a guide that tests follow: sections, hidden steps, the names of files to write, and code blocks.
EXECUTED_TEXT = re.compile(
    rb"^## [^\n]*|<!-- replay: [^\n]*|(?:Create|Append to)\s`[^`]+`:$|^ *```.*?^ *```$", re.MULTILINE | re.DOTALL
)


class Result(NamedTuple):
    outcome: str
    inputs: str
    seed: str
    minutes: str
    finished_at: str


def read_results() -> dict[str, Result]:
    rows = [line.split() for line in RESULTS.read_text().splitlines() if line and not line.startswith("#")]
    return {row[0]: Result(*row[1:]) for row in rows}


def hash_inputs(part: str) -> str:
    """Hashes the working tree, so a result from before a commit still counts after it."""
    listing = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"])
    excluded = NEVER_INPUTS + GATE.get(part, [])

    digest = hashlib.sha256()
    for name in sorted(set(os.fsdecode(listing).split("\0")[:-1])):
        if any(fnmatchcase(name, pattern) for pattern in excluded):
            continue
        if content := relevant_content(Path(name)):
            digest.update(os.fsencode(name) + b"\0" + hashlib.sha256(content).digest())
    return digest.hexdigest()[:16]


def relevant_content(path: Path) -> bytes:
    """Returns the bytes by which a file can affect a test, or none if it cannot."""
    if path.is_symlink():
        return b"link " + os.fsencode(path.readlink())
    if not path.is_file():
        return b""
    if path.suffix == ".md":
        is_guide = path.parts[0] in ("docs", "README.md")
        return b"\n".join(EXECUTED_TEXT.findall(path.read_bytes())) if is_guide else b""
    return (b"program " if path.stat().st_mode & 0o100 else b"file ") + path.read_bytes()


def state(part: str, result: Result | None) -> str:
    if result is None:
        return "not run"
    if result.outcome == "failed":
        return "failed"
    return "passed" if result.inputs == hash_inputs(part) else "outdated"


def blocking_parts(results: dict[str, Result]) -> list[str]:
    failed = [part for part, result in results.items() if result.outcome == "failed" and part not in GATE]
    return [part for part in GATE if state(part, results.get(part)) != "passed"] + failed


def print_status(parts: list[str], results: dict[str, Result]) -> None:
    for part in [*GATE, *(part for part in parts if part not in GATE)]:
        result = results.get(part)
        group = "gate" if part in GATE else "rotation"
        details = f"{result.finished_at[:10]}, {result.minutes} min" if result else ""
        print(f"{part:16}{group:10}{state(part, result):10}{details}".rstrip())

    if blocking := blocking_parts(results):
        sys.exit(f"a release needs these parts to pass: {' '.join(blocking)}")


def record(part: str, result: Result, results: dict[str, Result]) -> None:
    earlier = results.get(part)
    if result.outcome == "passed":
        if result.inputs != hash_inputs(part):
            sys.exit(f"{part} passed, but is not recorded: its inputs changed during the run")
        if earlier and earlier.outcome == "failed" and earlier.inputs == result.inputs:
            sys.exit(
                f"{part} passed, but failed earlier with the same inputs: fix the cause,"
                f" or remove its line from {RESULTS} if the machine was at fault"
            )

    lines = [" ".join([name, *fields]) for name, fields in sorted({**results, part: result}.items())]
    RESULTS.write_text("\n".join([f"# part {' '.join(Result._fields)}", *lines, ""]))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("blocking", help="print the parts that block a release")
    for name, description in [
        ("status", "print each result, and fail if a release is blocked"),
        ("pending", "print the parts that have not passed with the present inputs"),
        ("next", "print the part outside the gate whose last run is the oldest"),
    ]:
        commands.add_parser(name, help=description).add_argument("parts", nargs="+")
    commands.add_parser("hash", help="print the hash of a part's inputs").add_argument("part")
    commands.add_parser("failed-seed", help="print the seed of a part's failure, if any").add_argument("part")

    recording = commands.add_parser("record", help="store a result")
    recording.add_argument("part")
    recording.add_argument("outcome", choices=["passed", "failed"])
    for name in ["inputs", "seed", "minutes"]:
        recording.add_argument(name)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    results = read_results()
    match arguments.command:
        case "status":
            print_status(arguments.parts, results)
        case "blocking":
            print(*blocking_parts(results))
        case "pending":
            print(*(part for part in arguments.parts if state(part, results.get(part)) != "passed"))
        case "next":
            rotation = [part for part in arguments.parts if part not in GATE]
            print(min(rotation, key=lambda part: results[part].finished_at if part in results else ""))
        case "hash":
            print(hash_inputs(arguments.part))
        case "failed-seed":
            result = results.get(arguments.part)
            print(result.seed if result and result.outcome == "failed" else "")
        case "record":
            now = datetime.now(UTC).isoformat(timespec="milliseconds")
            result = Result(arguments.outcome, arguments.inputs, arguments.seed, arguments.minutes, now)
            record(arguments.part, result, results)


if __name__ == "__main__":
    main()
