"""Shared by pull.py and registry.py: test images, the reference registry, and peak memory."""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from common import run, until

REFERENCE = "127.0.0.1:5000"
MB = 1_000_000


def make_image(folder: Path, rootfs: Path | None, megabytes: int) -> str:
    """Builds `rootfs` plus a layer of random bytes, `megabytes` in all; returns skopeo's name."""
    image = f"{folder}/layout:1"
    run("umoci", "init", "--layout", f"{folder}/layout")
    run("umoci", "new", "--image", image)
    if rootfs:
        run("umoci", "insert", "--image", image, str(rootfs), "/")
        megabytes -= int(run("du", "-sb", str(rootfs)).split()[0]) // MB
    padding = folder / "padding"
    with padding.open("wb") as file:
        for _ in range(megabytes):
            file.write(os.urandom(MB))
    run("umoci", "insert", "--image", image, str(padding), "/padding")
    padding.unlink()
    return f"oci:{image}"


def copy(source: str, destination: str, *options: str) -> None:
    unverified = ["--src-tls-verify=false", "--dest-tls-verify=false"]
    run("skopeo", "--insecure-policy", "copy", *unverified, *options, source, destination)


@contextlib.contextmanager
def reference_registry(folder: Path, tls: bool = False) -> Iterator[None]:
    """Runs docker-registry at REFERENCE."""
    http = f"addr: '{REFERENCE}'"
    if tls:
        request = "openssl req -x509 -nodes -subj /CN=bench -keyout key.pem -out cert.pem"
        run(*request.split(), cwd=folder)
        http += ", tls: {certificate: cert.pem, key: key.pem}"
    storage = "storage: {filesystem: {rootdirectory: registry}}"
    (folder / "registry.yml").write_text(f"version: 0.1\n{storage}\nhttp: {{{http}}}\n")
    command = ["docker-registry", "serve", "registry.yml"]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, cwd=folder, stdout=quiet, stderr=quiet) as process:
        try:
            until("the registry listens", lambda: REFERENCE in run("ss", "-ltn"))
            yield
        finally:
            process.terminate()


def seconds(action: Callable[..., object], *arguments: str) -> float:
    """Times an action, after flushing earlier writes so that it does not pay for them."""
    os.sync()
    start = time.monotonic()
    action(*arguments)
    return time.monotonic() - start


def watch_memory(pid: int) -> Callable[[], float]:
    """Returns a function that gives the growth of the peak resident memory since now, in MB."""

    def peak() -> float:
        status = Path(f"/proc/{pid}/status").read_text()
        return int(status.split("VmHWM:")[1].split()[0]) * 1024 / MB

    Path(f"/proc/{pid}/clear_refs").write_text("5")  # Resets the peak; see proc(5).
    before = peak()
    return lambda: peak() - before
