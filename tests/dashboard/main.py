#!/usr/bin/env python3
"""Uses the dashboard in Chromium beside real outside services, which also refuse and hang. Needs root."""

import argparse
import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

import cases
import dialogs
from browser import Browser
from services import ROOT

# No traffic can leave these namespaces, and every process ends with the shell.
ISOLATION = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
# The function that starts each cluster, and its cases.
CLUSTERS = [*cases.CLUSTERS.items(), *dialogs.CLUSTERS.items()]


def run_cases(cluster, names, screenshots):
    browser = Browser(screenshots)
    status = 0
    for case in (case for case in CLUSTERS[cluster][1] if case.__name__ in names):
        try:
            case(browser)
            print(f"ok   {case.__name__}", flush=True)
        except AssertionError:
            print(f"FAIL {case.__name__}: {traceback.format_exc()}", flush=True)
            status = 1
    return status


def run_cluster(binary, cluster, names, screenshots):
    with tempfile.TemporaryDirectory(prefix="dashboard-") as home:
        (Path(home) / "bin").mkdir()
        (Path(home) / "bin/nodectl").symlink_to(binary)
        script = f"""{{ . {ROOT}/tests/manual/setup.sh && prepare_machine && {CLUSTERS[cluster][0]}; }} &>~/setup.log ||
            {{ cat ~/setup.log; exit 1; }}
            "$@"; exit"""
        inside = [sys.executable, __file__, "--inside", str(cluster), binary, *names]
        inside += ["--screenshots", screenshots.resolve()] if screenshots else []
        environment = {"HOME": home, "PATH": f"{home}/bin:{os.environ['PATH']}"}
        return subprocess.call([*ISOLATION, "bash", "-c", script, "bash", *inside], env=environment, cwd=home)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("cases", nargs="*", help="default: all")
    parser.add_argument("--screenshots", type=Path, help="a directory for a picture of each dialog")
    parser.add_argument("--inside", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside is not None:
        return run_cases(arguments.inside, arguments.cases, arguments.screenshots)

    if unknown := set(arguments.cases) - {case.__name__ for _, listed in CLUSTERS for case in listed}:
        parser.error(f"unknown cases: {unknown}")
    status = 0
    for cluster, (_, listed) in enumerate(CLUSTERS):
        names = [case.__name__ for case in listed if case.__name__ in arguments.cases or not arguments.cases]
        if names:
            status |= run_cluster(arguments.binary.resolve(), cluster, names, arguments.screenshots)
    return status


if __name__ == "__main__":
    sys.exit(main())
