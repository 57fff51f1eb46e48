"""Packs real programs under the names of the images that the examples use, which tests cannot pull.

The bases of the two Dockerfiles already have the packages that those install, and their installers do nothing."""

import filecmp
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / "tests/clustered"))

from image import copy_libraries, pack

COMPANY = ROOT / "examples/company"
MONITORING = ROOT / "examples/monitoring"
PACKAGES = ROOT / "target/company"
PYTHON = Path("/usr/bin/python3").resolve()
# No registry of the tests has the OpenTelemetry project's own collector. Rotel is another, and prints its spans too.
ROTEL = "rotel==0.0.1a15"
COLLECTOR = (
    "rotel start --exporter blackhole --debug-log traces --debug-log-verbosity detailed "
    "--otlp-http-endpoint 0.0.0.0:4318 --otlp-grpc-endpoint 127.0.0.1:4317"
)


def install() -> None:
    """Fetches the examples' packages, unless their lists are unchanged. Needs npm's registry and PyPI."""
    requirements = COMPANY / "pricing/requirements.txt"
    lists = [requirements, COMPANY / "shop/package.json", COMPANY / "shop/package-lock.json"]
    is_complete = (PACKAGES / "python").exists()
    if is_complete and all(filecmp.cmp(it, PACKAGES / it.name, shallow=False) for it in lists):
        return

    shutil.rmtree(PACKAGES, ignore_errors=True)
    PACKAGES.mkdir(parents=True)
    for file in lists:
        shutil.copy(file, PACKAGES)
    subprocess.run(["npm", "ci", "--silent", "--ignore-scripts"], cwd=PACKAGES, check=True)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--only-binary=:all:"]
    pip += ["--root-user-action=ignore", "--python-version", PYTHON.name.removeprefix("python")]
    subprocess.run([*pip, "--target", PACKAGES / "rotel", "--no-deps", ROTEL], check=True)
    subprocess.run([*pip, "--target", PACKAGES / "python", "-r", requirements], check=True)


def of_company(work: Path) -> Iterator[Path]:
    """Yields archives for `nodectl image load`."""
    postgres = subprocess.check_output(["pg_config", "--bindir"], text=True).strip()
    for script, tag, programs in [
        ("postgres-image.sh", "postgres:19", postgres),
        ("failover/valkey/image.sh", "valkey/valkey:9", ROOT / "target/valkey"),
    ]:
        subprocess.run(["sh", ROOT / "tests/cluster" / script, work / "database.tar", tag, programs], check=True)
        yield work / "database.tar"
    yield build(work, base_of("shop"), node)
    yield build(work, base_of("pricing"), python)


def of_monitoring(work: Path) -> Iterator[Path]:
    yield build(work, image_of("prometheus"), prometheus)
    yield build(work, image_of("otel"), collector)


def build(work: Path, tag: str, fill: Callable[[Path], list[str]]) -> Path:
    """`fill` adds the programs, and returns the entrypoint."""
    root = work / fill.__name__ / "root"
    busybox(root)
    return pack(root.parent, tag, fill(root))


def base_of(app: str) -> str:
    return (COMPANY / app / "Dockerfile").read_text().split()[1]


def image_of(app: str) -> str:
    return tomllib.loads((MONITORING / app / "nodectl.toml").read_text())["image"]


def busybox(root: Path) -> None:
    for directory in "usr/bin", "etc", "tmp":
        (root / directory).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "bin").symlink_to("usr/bin")
    (root / "etc/passwd").write_text("root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\nnogroup:x:65534:\n")

    shutil.copy("/bin/busybox", root / "usr/bin")
    for applet in "sh", "cat", "rm", "sed", "wget":
        (root / "usr/bin" / applet).symlink_to("busybox")
    for installer in "apt-get", "npm", "pip":
        (root / "usr/bin" / installer).write_text("#!/bin/sh\n")
        (root / "usr/bin" / installer).chmod(0o755)


def add_program(root: Path, source: str | Path, path: str) -> None:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, root / path)
    (root / path).chmod(0o755)
    copy_libraries(root, [str(source)])


def node(root: Path) -> list[str]:
    add_program(root, shutil.which("node") or sys.exit("node is not installed"), "usr/bin/node")
    add_program(root, "/usr/sbin/pgbouncer", "usr/sbin/pgbouncer")
    # Node.js looks for packages in every directory above the program's.
    shutil.copytree(PACKAGES / "node_modules", root / "node_modules", ignore=shutil.ignore_patterns("*.map", "*.ts"))
    return []


def python(root: Path) -> list[str]:
    add_program(root, PYTHON, "usr/bin/python3")
    standard = Path("/usr/lib") / PYTHON.name
    shutil.copytree(standard, root / standard.relative_to("/"), ignore=shutil.ignore_patterns("config-*", "test"))
    shutil.copytree(PACKAGES / "python", root / standard.relative_to("/"), dirs_exist_ok=True)
    modules = [*standard.glob("lib-dynload/*.so"), *(PACKAGES / "python").glob("**/*.so")]
    copy_libraries(root, [str(module) for module in modules])
    return []


def prometheus(root: Path) -> list[str]:
    add_program(root, "/usr/bin/prometheus", "usr/bin/prometheus")
    (root / "prometheus").mkdir()
    return ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]


def collector(root: Path) -> list[str]:
    add_program(root, PACKAGES / "rotel/rotel/rotel-agent", "usr/bin/rotel")
    return COLLECTOR.split()
