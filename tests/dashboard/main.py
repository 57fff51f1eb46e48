#!/usr/bin/env python3
"""Uses the dashboard in Chromium beside real outside services, which also refuse and hang. Needs root."""

import argparse
import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from browser import Browser
from cases import CLUSTERS
from services import ROOT

# No traffic can leave these namespaces, and every process ends with the shell.
ISOLATION = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]


def run_cases(cluster, names):
    browser = Browser()
    status = 0
    for case in (case for case in CLUSTERS[cluster] if case.__name__ in names):
        try:
            case(browser)
            print(f"ok   {case.__name__}", flush=True)
        except AssertionError:
            print(f"FAIL {case.__name__}: {traceback.format_exc()}", flush=True)
            status = 1
    return status


def run_cluster(binary, cluster, names):
    with tempfile.TemporaryDirectory(prefix="dashboard-") as home:
        (Path(home) / "bin").mkdir()
        (Path(home) / "bin/nodectl").symlink_to(binary)
        script = f"""{{ . {ROOT}/tests/manual/setup.sh && prepare_machine && {cluster}; }} &>~/setup.log ||
            {{ cat ~/setup.log; exit 1; }}
            "$@"; exit"""
        inside = [sys.executable, __file__, "--inside", cluster, binary, *names]
        environment = {"HOME": home, "PATH": f"{home}/bin:{os.environ['PATH']}"}
        return subprocess.call([*ISOLATION, "bash", "-c", script, "bash", *inside], env=environment, cwd=home)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("cases", nargs="*", help="default: all")
    parser.add_argument("--inside", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.inside:
        return run_cases(arguments.inside, arguments.cases)

    if unknown := set(arguments.cases) - {case.__name__ for cases in CLUSTERS.values() for case in cases}:
        parser.error(f"unknown cases: {unknown}")
    status = 0
    for cluster, cases in CLUSTERS.items():
        names = [case.__name__ for case in cases if case.__name__ in arguments.cases or not arguments.cases]
        if names:
            status |= run_cluster(arguments.binary.resolve(), cluster, names)
    return status


if __name__ == "__main__":
    sys.exit(main())
