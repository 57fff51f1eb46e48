"""Packs this machine's Redis, NATS and gunicorn, unmodified, into one image."""

import hashlib
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

TAG = "clustered:1"
PROGRAMS = {
    "busybox": "/bin/busybox",
    "nats-server": "/usr/sbin/nats-server",
    "python3": "/usr/bin/python3",
    "redis-cli": "/usr/bin/redis-cli",
    # Debian's redis-server is a link to this file.
    "redis-server": "/usr/bin/redis-check-rdb",
}
SITE = """import socket, time
def application(environ, start_response):
    time.sleep(0.2)
    start_response("200 OK", [])
    return [socket.gethostname().encode()]
"""


def build(work: Path) -> Path:
    """Returns an archive for `nodectl image load`."""
    fill(work / "root")
    return pack(work, TAG)


def pack(work: Path, tag: str, entrypoint: list[str] | None = None) -> Path:
    """Turns the directory `root` in `work` into an archive."""
    with tarfile.open(work / "layer.tar", "w") as layer:
        layer.add(work / "root", ".")

    digest = hashlib.sha256((work / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip(),
        "os": "linux",
        "config": {"Env": ["PATH=/usr/bin"], "Entrypoint": entrypoint or []},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    name = hashlib.sha256(json.dumps(config).encode()).hexdigest() + ".json"
    (work / name).write_text(json.dumps(config))
    (work / "manifest.json").write_text(json.dumps([{"Config": name, "RepoTags": [tag], "Layers": ["layer.tar"]}]))
    with tarfile.open(work / "image.tar", "w") as archive:
        for member in "manifest.json", name, "layer.tar":
            archive.add(work / member, member)
    return work / "image.tar"


def fill(root: Path) -> None:
    for directory in "usr/bin", "tmp":
        (root / directory).mkdir(parents=True)
    (root / "bin").symlink_to("usr/bin")
    for name, source in PROGRAMS.items():
        shutil.copy(source, root / "usr/bin" / name)
    for applet in "sh", "sleep", "hostname":
        (root / "usr/bin" / applet).symlink_to("busybox")

    standard = Path("/usr/lib") / Path(PROGRAMS["python3"]).resolve().name
    packages = [Path("/usr/lib/python3/dist-packages") / name for name in ("gunicorn", "pkg_resources", "packaging")]
    for tree in filter(Path.exists, [standard, *packages]):
        shutil.copytree(tree, root / tree.relative_to("/"), ignore=shutil.ignore_patterns("config-*", "test"))

    copy_libraries(root, [*PROGRAMS.values(), *map(str, standard.glob("lib-dynload/*.so"))])

    shutil.copy(Path(__file__).with_name("client.py"), root)
    (root / "hello.py").write_text(SITE)


def copy_libraries(root: Path, binaries: list[str]) -> None:
    # ldd fails for the static busybox.
    needed = subprocess.run(["ldd", *binaries], capture_output=True, text=True, check=False).stdout
    for library in set(re.findall(r"/(\S+) \(0x", needed)):
        (root / library).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(f"/{library}", root / library)
