#!/usr/bin/env python3
"""The time of a TLS handshake, and of replacing one certificate, with 10 and with COUNT certificates.

One server takes the uploads, and the handshakes go to a worker, so a replacement travels the whole way. Each
handshake verifies the certificate of its name. --binary FILE selects nodectl. Debian: openssl.
"""

import argparse
import base64
import contextlib
import functools
import http.client
import json
import random
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import NODECTL, machine, median, need, own_network, run, until

WORKER = "127.0.0.2"
NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


@contextlib.contextmanager
def node(directory: Path, number: int, *verb: str) -> Iterator[None]:
    ip = f"127.0.0.{number}"
    listeners = ["--listen", f"{ip}:7400", "--hop", f"{ip}:7401", "--http", f"{ip}:80"]
    command = [NODECTL, *verb, "--name", f"node-{number}", "--data-dir", f"{directory}/{number}", *listeners]
    output = directory / f"{number}.log"
    with output.open("w") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            until(f"node-{number}", lambda: "ready:" in output.read_text(), 60)
            yield
        finally:
            process.send_signal(signal.SIGINT)


class Cluster:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        run(
            "openssl", "req", "-x509", *NEW_KEY, "-subj", "/CN=CA", "-keyout", "ca.key", "-out", "ca.pem", cwd=directory
        )
        run("openssl", "req", *NEW_KEY, "-subj", "/CN=site", "-keyout", "site.key", "-out", "site.csr", cwd=directory)
        self.tls = ssl.create_default_context(cafile=directory / "ca.pem")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def issue(self, host: str) -> str:
        names = [
            "-subj",
            f"/CN={host}",
            "-addext",
            f"subjectAltName=DNS:{host}",
            "-addext",
            "basicConstraints=CA:FALSE",
        ]
        signer = ["-CA", "ca.pem", "-CAkey", "ca.key", "-days", "90"]
        return str(run("openssl", "req", "-key", "site.key", *names, *signer, cwd=self.directory))

    def call(self, method: str, body: dict[str, str]) -> bytes:
        with socket.socket(socket.AF_UNIX) as stream:
            stream.connect(f"{self.directory}/1/api.sock")
            connection = http.client.HTTPConnection("localhost")
            connection.sock = stream
            connection.request("POST", f"/api/v1/{method}", json.dumps(body), {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status != 200:
                sys.exit(f"{method}: {response.read()!r}")
            return response.read()

    def upload(self, pem: str) -> None:
        key = (self.directory / "site.key").read_bytes()
        files = {"chain_pem": pem.encode(), "key_pem": key}
        self.call("Ingress/AddCertificate", {name: base64.b64encode(it).decode() for name, it in files.items()})

    def handshake(self, host: str) -> bytes | None:
        """The certificate, or None if the handshake fails."""
        try:
            with self.tls.wrap_socket(socket.create_connection((WORKER, 443), 10), server_hostname=host) as secured:
                return secured.getpeercert(binary_form=True)
        except OSError:
            return None

    def serves(self, host: str, pem: str) -> bool:
        return self.handshake(host) == ssl.PEM_cert_to_DER_cert(pem)


def measure(cluster: Cluster, hosts: list[str], handshakes: int) -> str:
    times = []
    for host in random.choices(hosts, k=handshakes):
        began = time.perf_counter()
        if cluster.handshake(host) is None:
            sys.exit(f"the handshake for {host} failed")
        times.append(time.perf_counter() - began)

    replacements = []
    for host in random.choices(hosts, k=20):
        pem = cluster.issue(host)
        began = time.perf_counter()
        cluster.upload(pem)
        until("the new certificate", functools.partial(cluster.serves, host, pem))
        replacements.append(time.perf_counter() - began)

    slow = sorted(times)[len(times) * 99 // 100]
    return (
        f"{len(hosts):>6} certificates: handshake median {median(times) * 1000:.2f} ms, p99 {slow * 1000:.2f} ms; "
        f"replacement median {median(replacements) * 1000:.0f} ms, worst {max(replacements) * 1000:.0f} ms"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--handshakes", type=int, default=2000)
    options = parser.parse_args()
    need("openssl")
    own_network()

    with tempfile.TemporaryDirectory(prefix="bench-", dir="/var/tmp") as name, contextlib.ExitStack() as nodes:
        directory = Path(name)
        nodes.enter_context(node(directory, 1, "init", "--no-tokens", "--recovery-key-file", f"{name}/recovery.key"))
        cli = [NODECTL, "--addr", f"unix://{name}/1/api.sock"]
        create = [*cli, "user", "token", "add", "--kind", "worker", "-o", "json"]
        until("the server", lambda: subprocess.run(create, capture_output=True, check=False).returncode == 0)
        nodes.enter_context(node(directory, 2, "join", "127.0.0.1", "--token", json.loads(run(*create))["token"]))

        print(machine())
        cluster = Cluster(directory)
        hosts = [f"site-{number}.example.test" for number in range(max(options.count, 10))]
        for start, end in ((0, 10), (10, len(hosts))):
            with ThreadPoolExecutor(8) as pool:
                list(pool.map(lambda host: cluster.upload(cluster.issue(host)), hosts[start:end]))
            for host in hosts[max(start, end - 20) : end]:
                until("the certificates", functools.partial(cluster.handshake, host))
            print(measure(cluster, hosts[:end], options.handshakes), flush=True)


if __name__ == "__main__":
    main()
