#!/usr/bin/env -S python3 -B
"""Installs WordPress on MariaDB and Gitea on SQLite from templates, and looks after them.

It changes a value and the host, undoes an update, makes a copy, runs drills and rebuilds the
cluster, and checks the content and the passwords after each step. Needs root, mmdebstrap, curl and
Debian's registry. The nodes run offline, in namespaces.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path += [
    str(Path(__file__).resolve().parents[1] / it) for it in ["frameworks", "operator"]
]

import app_images
import trial

HERE = Path(__file__).resolve().parent


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("--cache", type=Path, help="keep the images' files here")
    parser.add_argument(
        "--gitea", type=Path, default=HERE.parents[1] / "target/gitea/bin/gitea"
    )
    arguments = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="templates-") as temporary:
        home = Path(temporary)
        cache = (arguments.cache or home / "cache").resolve()
        app_images.prepare(cache, arguments.gitea)
        shutil.copytree(HERE / "catalogues", home, dirs_exist_ok=True)
        (home / "bin").mkdir()
        (home / "bin/nodectl").symlink_to(arguments.binary.resolve())

        for machine in ["original", "rebuilt"]:
            run_machine(machine, home, cache)
    print("ok: all steps passed")


def run_machine(machine, home, cache):
    """Afterwards the machine is lost: its processes are killed, and its data is deleted."""
    process = subprocess.Popen(
        [*trial.ISOLATION, sys.executable, "-B", HERE / "scenario.py", machine, cache],
        cwd=home,
        env=trial.environment(home) | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.DEVNULL,
    )
    try:
        trial.wait_for_end(process, home)
    finally:
        trial.remove_cgroups(home)
    shutil.rmtree(home / "data-1")
    (home / "ended").unlink()


if __name__ == "__main__":
    main()
