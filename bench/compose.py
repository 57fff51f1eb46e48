#!/usr/bin/env python3
"""Imports every Compose file below a directory, counts those that lose nothing, and compares the manifests
with `docker-compose config`. Needs no cluster. The projects are copied first, because an import writes files.

usage: compose.py DIR [--binary FILE] [--peer FILE] [--limit N]"""

import argparse
import collections
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from typing import Any

NAMES = {"compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"}


def run(*command: str) -> tuple[subprocess.CompletedProcess[str], float]:
    environment = {"PATH": os.environ["PATH"], "HOME": "/nonexistent"}
    started = time.monotonic()
    done = subprocess.run(
        command, capture_output=True, text=True, env=environment, check=False
    )
    return done, time.monotonic() - started


def unescaped(value: Any) -> Any:
    """The peer prints a dollar sign as $$."""
    return json.loads(json.dumps(value).replace("$$", "$"))


def differences(
    manifest: dict[str, Any], service: dict[str, Any], reported: set[str]
) -> list[str]:
    """The settings that differ from the peer's and that the report does not name."""
    (process,) = manifest["process"].values()
    found = []

    wanted = {
        name: value
        for name, value in service.get("environment", {}).items()
        if value is not None
    }
    for name in wanted.keys() | manifest.get("env", {}).keys():
        if (
            wanted.get(name) != manifest.get("env", {}).get(name)
            and name not in reported
        ):
            found.append(f"environment.{name}")

    for key in ["command", "entrypoint", "working_dir", "hostname"]:
        if (service.get(key) or None) != (process.get(key) or None):
            found.append(key)
    if "build" not in manifest and service.get("image") != manifest.get("image"):
        found.append("image")

    paths = {
        mount["path"] for key in ["volumes", "files"] for mount in process.get(key, [])
    }
    for index, mount in enumerate(service.get("volumes", [])):
        if (
            os.path.normpath(mount["target"]) not in paths
            and f"volumes[{index}]" not in reported
        ):
            found.append(f"volumes[{index}]")
    return found


def compare(report: dict[str, Any], services: dict[str, Any]) -> list[str]:
    remarks = {key["key"] for key in report["keys"] if key["outcome"] != "kept"}
    manifests = [
        tomllib.loads(pathlib.Path(entry["path"]).read_text())
        for entry in report["manifests"]
    ]
    by_service = {manifest["project"]["names"][0]: manifest for manifest in manifests}
    if by_service.keys() != {name.lower() for name in services}:
        return ["the set of services"]

    found = []
    for name, service in services.items():
        reported = {key.removeprefix(f"services.{name}.") for key in remarks}
        found += [
            f"{name}.{key}"
            for key in differences(by_service[name.lower()], service, reported)
        ]
    return found


def classify(
    file: pathlib.Path, binary: str, peer: str, seconds: list[float]
) -> tuple[str, str]:
    """The file's verdict, and its reasons."""
    theirs, their_seconds = run(peer, "-f", str(file), "config", "--format", "json")
    ours, our_seconds = run(
        binary, "project", "convert", str(file), "--force", "-o", "json"
    )
    seconds[0] += our_seconds
    seconds[1] += their_seconds
    if theirs.returncode != 0:
        return (
            "invalid for Compose",
            "also for nodectl" if ours.returncode != 0 else "nodectl reads it",
        )
    if ours.returncode != 0:
        return "WRONG", ours.stderr.strip()

    report = json.loads(ours.stdout)
    if wrong := compare(report, unescaped(json.loads(theirs.stdout)["services"])):
        return "WRONG", f"differs silently in {', '.join(wrong)}"

    losses = [key for key in report["keys"] if key["outcome"] == "unsupported"]
    refused = [key for key in losses if key.get("refused")]
    reasons = "; ".join(sorted({key["detail"] for key in refused or losses}))
    return (
        "refused" if refused else "loses something" if losses else "nothing lost"
    ), reasons


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("dir", type=pathlib.Path)
    parser.add_argument("--binary", default="target/release/nodectl")
    parser.add_argument("--peer", default="docker-compose")
    parser.add_argument("--limit", type=int)
    arguments = parser.parse_args()

    counts: collections.Counter[str] = collections.Counter()
    seconds = [0.0, 0.0]
    with tempfile.TemporaryDirectory() as scratch:
        root = pathlib.Path(
            shutil.copytree(
                arguments.dir, pathlib.Path(scratch, "files"), symlinks=True
            )
        )
        for file in sorted(path for path in root.rglob("*") if path.name in NAMES)[
            : arguments.limit
        ]:
            verdict, reasons = classify(file, arguments.binary, arguments.peer, seconds)
            counts[verdict] += 1
            if reasons:
                print(f"{verdict}: {file.relative_to(root)}: {reasons}")

    print(
        f"\n{counts.total()} files: "
        + ", ".join(f"{count} {verdict}" for verdict, count in counts.most_common())
    )
    print(f"nodectl took {seconds[0]:.1f} s, and the peer {seconds[1]:.1f} s")
    sys.exit(counts["WRONG"] > 0)


if __name__ == "__main__":
    main()
