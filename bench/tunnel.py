"""Two HAProxys with mutual TLS between them, as the reference for TCP between nodes."""

import contextlib
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from common import run, until

CERTIFICATE = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout peer.key -out peer.crt -subj /CN=peer"
TLS = "ssl crt peer.pem ca-file peer.crt verify required ssl-min-ver TLSv1.3"
DEFAULTS = "global\n maxconn 256\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 10m\n timeout server 10m\n"


@contextlib.contextmanager
def haproxy(prefix: list[str], config: Path, listeners: list[str]) -> Iterator[int]:
    config.write_text(DEFAULTS + "".join(listeners))
    with subprocess.Popen([*prefix, "haproxy", "-db", "-f", config.name], cwd=config.parent) as process:
        try:
            until("HAProxy listens", lambda: len(run(*prefix, "ss", "-Hltn").splitlines()) == len(listeners), 30)
            yield process.pid
        finally:
            process.terminate()


@contextlib.contextmanager
def tunnel(near: list[str], far: list[str], far_address: str, server: str, ports: list[int]) -> Iterator[list[int]]:
    """Carries `ports` from the network `near` through `far` to `server`, and yields both process ids."""
    sending = [f"listen p{port}\n bind :{port}\n server far {far_address}:{port} {TLS}\n" for port in ports]
    receiving = [f"listen p{port}\n bind :{port} {TLS}\n server app {server}:{port}\n" for port in ports]
    with tempfile.TemporaryDirectory(prefix="bench-haproxy-") as name:
        directory = Path(name)
        run("openssl", *CERTIFICATE.split(), cwd=directory)
        (directory / "peer.pem").write_text(run("cat", "peer.crt", "peer.key", cwd=directory))
        with haproxy(near, directory / "near.conf", sending) as first, haproxy(far, directory / "far.conf", receiving) as second:
            yield [first, second]


def cpu_us(pids: list[int]) -> float:
    """The CPU time of these processes so far, user and kernel."""
    threads = [stat for pid in pids for stat in Path(f"/proc/{pid}").glob("task/*/schedstat")]
    return sum(int(stat.read_text().split()[0]) for stat in threads) / 1000
