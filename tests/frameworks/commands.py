"""Runs commands, waits for conditions and edits files."""

import shutil
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent


def run(*command, **options):
    """Returns the output of a command that must succeed."""
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=3600,
        check=False,
        **options,
    )
    assert done.returncode == 0, f"{command} failed:\n{done.stdout[-6000:]}"
    return done.stdout


def shell(script, directory):
    return run("bash", "-eo", "pipefail", "-c", script, cwd=directory)


def wait_for(description, condition, pause_seconds=0.5):
    deadline = time.monotonic() + 400
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(pause_seconds)


def append(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)


def cached(directory, fill):
    """Calls `fill` with an empty directory, unless an earlier run has completed it."""
    if not directory.exists():
        print(f"preparing {directory.name}", flush=True)
        partial = directory.with_suffix(".partial")
        if partial.exists():
            shutil.rmtree(partial)
        partial.mkdir(parents=True)
        fill(partial)
        partial.rename(directory)
    return directory
