#!/usr/bin/env python3
"""The proxy as deployed, beside nginx and HAProxy.

`nodectl dev` serves examples/site, and all three proxies forward to that one container with a
worker per core, the same ECDSA certificate, TLS 1.3 and the same forwarded headers. nodectl keeps
its in-memory access log on; the others log nothing. They take turns, unless --together is given,
and each figure is the median of the rounds. CPU time is the proxy's own, user and kernel.

  cargo build --release && bench/deployed.py [--binary FILE] [--rounds 5] [--seconds 1] [--only http1]

Takes about two minutes. Needs root, nginx, haproxy, wrk, h2load (nghttp2-client), openssl and ss.
"""

import argparse
import contextlib
import http.client
import os
import re
import resource
import shutil
import socket
import ssl
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import common

HOST = "site.localhost"
LARGE_BYTES = 4_000_000
ROUTES_PER_APP = 200
WORKERS = len(os.sched_getaffinity(0))

Client = Callable[..., str]

NGINX = """
daemon off; worker_processes {workers}; pid {folder}/nginx.pid;
events {{ worker_connections 8192; }}
http {{
  access_log off; keepalive_requests 100000000; proxy_max_temp_file_size 0;
  client_body_temp_path {folder}/t; proxy_temp_path {folder}/t; fastcgi_temp_path {folder}/t;
  uwsgi_temp_path {folder}/t; scgi_temp_path {folder}/t;
  upstream app {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
  server {{
    listen 127.0.0.1:8081 reuseport; listen 127.0.0.1:8444 ssl http2 reuseport;
    ssl_certificate {folder}/site.pem; ssl_certificate_key {folder}/site.pem.key; ssl_protocols TLSv1.3;
    location / {{
      proxy_pass http://app; proxy_http_version 1.1;
      proxy_set_header Connection ""; proxy_set_header Host $http_host;
      proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Real-IP $remote_addr;
      proxy_set_header X-Forwarded-Proto $scheme; proxy_set_header X-Forwarded-Host $http_host;
      proxy_set_header Forwarded "for=$remote_addr;proto=$scheme";
      proxy_set_header X-Request-Id $request_id; add_header X-Request-Id $request_id;
    }}
  }}
}}
"""
HAPROXY = """
global
  nbthread {workers}
  maxconn 4096
listen site
  mode http
  timeout connect 1s
  timeout client 75s
  timeout server 60s
  bind 127.0.0.1:8082
  bind 127.0.0.1:8445 ssl crt {folder}/site.pem alpn h2,http/1.1
  unique-id-format %[uuid]
  unique-id-header X-Request-Id
  http-request set-header X-Forwarded-For %[src]
  http-request set-header X-Real-IP %[src]
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-request set-header Forwarded for=%[src];proto=%[ssl_fc,iif(https,http)]
  http-response set-header X-Request-Id %[unique-id]
  http-reuse always
  server app {backend}
"""


@dataclass
class Proxy:
    name: str
    pid: int
    http: int
    https: int

    def processes(self) -> list[Path]:
        children = subprocess.run(["pgrep", "-P", str(self.pid)], capture_output=True, text=True, check=False)
        return [Path(f"/proc/{pid}") for pid in [self.pid, *children.stdout.split()]]

    def cpu_us(self) -> float:
        threads = [stat for process in self.processes() for stat in process.glob("task/*/schedstat")]
        return sum(int(stat.read_text().split()[0]) for stat in threads) / 1000

    def memory_kb(self) -> float:
        rollups = [(process / "smaps_rollup").read_text() for process in self.processes()]
        return sum(int(find(r"Anonymous:\s+(\d+)", text)) for text in rollups) * 1.024


def find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    if not match:
        raise common.Failed(f"no {pattern!r} in:\n{text}")
    return match[1]


def wrk(url: str, connections: int, seconds: int) -> str:
    output: str = common.run("wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "-H", f"Host: {HOST}", url)
    if "Non-2xx" in output or "Socket errors" in output:
        raise common.Failed(output)
    return output


def h2load(proxy: Proxy, path: str, seconds: int, *options: str) -> str:
    target = [f"--connect-to=127.0.0.1:{proxy.https}", f"https://{HOST}{path}"]
    output: str = common.run("h2load", f"-D{seconds}", "--tls13-ciphers=TLS_AES_128_GCM_SHA256", *options, *target)
    find(r"(, 0 failed, 0 errored)", output)
    return output


def http1(proxy: Proxy, seconds: int) -> float:
    return int(find(r"(\d+) requests in", wrk(f"http://127.0.0.1:{proxy.http}/", 32, seconds)))


def http2(proxy: Proxy, seconds: int) -> float:
    output = h2load(proxy, "/", seconds, "-c8", "-m4")
    find(r"protocol: (h2)", output)
    return int(find(r"(\d+) succeeded", output))


def megabytes(proxy: Proxy, seconds: int) -> float:
    return int(find(r"\((\d+)\) data", h2load(proxy, "/large.bin", seconds, "--h1", "-c4"))) / 1e6


def handshakes(proxy: Proxy, seconds: int) -> float:
    count, deadline, context = 0, time.monotonic() + seconds, tls_context()
    while time.monotonic() < deadline:
        connect(proxy, context).close()
        count += 1
    return count


# Each load returns the units of work that it completed. Microseconds per MB equal milliseconds per GB.
LOADS: dict[str, tuple[str, Callable[[Proxy, int], float]]] = {
    "http1": ("HTTP/1.1, µs per request", http1),
    "http2": ("HTTP/2 over TLS, µs per request", http2),
    "handshake": ("Full handshake and one request, µs", handshakes),
    "bulk": ("Download over TLS, ms per GB", megabytes),
}


def tls_context() -> ssl.SSLContext:
    return ssl.create_default_context(cafile="site.pem")


def connect(proxy: Proxy, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Returns a new TLS connection that has served one request."""
    plain = socket.create_connection(("127.0.0.1", proxy.https), timeout=10)
    plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = context.wrap_socket(plain, server_hostname=HOST)
    stream.sendall(f"HEAD / HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
    find(r"^HTTP/1.1 (200)", stream.recv(4096).decode())
    return stream


def has_certificate(proxy: Proxy) -> bool:
    try:
        connect(proxy, tls_context()).close()
    except OSError:
        return False
    return True


def check_responses(proxy: Proxy) -> None:
    """The load generators look only at status codes."""
    for is_tls in (False, True):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", proxy.http, timeout=10)) as connection:
            if is_tls:
                connection.sock = connect(proxy, tls_context())
            for target, file in (("/", "index.html"), ("/large.bin", "large.bin")):
                connection.request("GET", target, headers={"Host": HOST})
                if connection.getresponse().read() != Path("site", file).read_bytes():
                    raise common.Failed(f"{proxy.name} gave a wrong response to {target}")


def idle_kb(proxy: Proxy, count: int) -> float:
    context = tls_context()
    with contextlib.ExitStack() as connections:
        samples = []
        # The first batch pays for everything that is allocated only once.
        for batch in (count // 5, count):
            for _ in range(batch):
                connections.enter_context(connect(proxy, context))
            time.sleep(0.5)
            samples.append(proxy.memory_kb())
        return (samples[1] - samples[0]) / count


def cost(proxy: Proxy, load: Callable[[Proxy, int], float], seconds: int) -> float:
    before = proxy.cpu_us()
    work = load(proxy, seconds)
    return (proxy.cpu_us() - before) / work


def measure(proxies: list[Proxy], load: Callable[[Proxy, int], float], args: argparse.Namespace) -> list[list[float]]:
    """Returns each proxy's cost in each round."""
    with ThreadPoolExecutor(len(proxies) if args.together else 1) as pool:
        return [list(pool.map(lambda proxy: cost(proxy, load, args.seconds), proxies)) for _ in range(args.rounds)]


@contextlib.contextmanager
def daemon(*command: str) -> Iterator[int]:
    with subprocess.Popen(command) as process:
        try:
            yield process.pid
        finally:
            process.terminate()


@contextlib.contextmanager
def start_proxies() -> Iterator[tuple[Client, list[Proxy]]]:
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-"))
        stack.enter_context(contextlib.chdir(folder))
        shutil.copytree(common.ROOT / "examples/site", "site")
        Path("site/large.bin").write_bytes(os.urandom(LARGE_BYTES))
        # The other proxies forward each request, so nodectl must too.
        Path("site/nodectl.toml").write_text(f'app = "site"\n[[route]]\nhost = "{HOST}"\ncache = false\n')
        request = (
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout site.pem.key -out site.pem "
            f"-days 2 -subj /CN={HOST} -addext subjectAltName=DNS:{HOST}"
        )
        common.run("openssl", *request.split())
        client, _, _ = stack.enter_context(common.nodectl())
        client("ingress", "cert", "add", "--cert", "site.pem", "--key", "site.pem.key")
        client("deploy", "site")
        common.until("the site responds", lambda: common.answers("127.0.0.1:8080", HOST))
        # The proxy's pooled connection gives both the container's address and the proxy's pid.
        pooled = common.run("ss", "-Htnp", "state", "established", "dport = :8080 and not dst 127.0.0.1")
        settings = {"workers": WORKERS, "folder": folder, "backend": find(r"(\S+:8080)\s", pooled)}
        Path("nginx.conf").write_text(NGINX.format(**settings))
        Path("haproxy.conf").write_text(HAPROXY.format(**settings))
        nginx = stack.enter_context(daemon("nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf"))
        haproxy = stack.enter_context(daemon("haproxy", "-q", "-f", "haproxy.conf"))
        pids = re.findall(r"pid=(\d+)", pooled)
        own = next(pid for pid in pids if "proxy" in Path(f"/proc/{pid}/cmdline").read_text().split("\0"))
        proxies = [
            Proxy("nodectl", int(own), 8080, 8443),
            Proxy("nginx", nginx, 8081, 8444),
            Proxy("HAProxy", haproxy, 8082, 8445),
        ]
        common.until("all proxies serve HTTPS", lambda: all(map(has_certificate, proxies)), 20)
        yield client, proxies


def report(title: str, rounds: list[list[float]]) -> None:
    medians = " | ".join(f"{statistics.median(column):.1f}" for column in zip(*rounds))
    ratios = [ours / nginx for ours, nginx, _ in rounds]
    print(f"| {title} | {medians} | {statistics.median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f}) |", flush=True)


def add_routes(client: Client, first: int, count: int) -> None:
    """Deploys apps without instances that have `count` host routes in all."""
    for start in range(first, first + count, ROUTES_PER_APP):
        numbers = range(start, min(start + ROUTES_PER_APP, first + count))
        routes = "".join(f'[[route]]\nhost = "h{number}.example.com"\n' for number in numbers)
        manifest = f'app = "routes-{start}"\nimage = "site"\n[process.web]\ncount = 0\n{routes}'
        Path("routes.toml").write_text(manifest)
        client("deploy", "-f", "routes.toml")


def compare_table_sizes(client: Client, proxies: list[Proxy], args: argparse.Namespace) -> None:
    """Only nodectl's table grows. nginx's unchanged cost shows whether the machine drifted."""
    for first, count in ((0, 10), (10, 9990)):
        add_routes(client, first, count)
        costs = measure(proxies, http1, args)
        report(f"HTTP/1.1 with {first + count:,} routes in nodectl, µs per request", costs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=1, help="length of one measurement")
    parser.add_argument("--together", action="store_true", help="load all proxies at once, so that drift affects all alike")
    parser.add_argument("--connections", type=int, default=1000, help="idle TLS connections")
    parser.add_argument("--only", nargs="+", choices=["idle", *LOADS, "routes"], default=["idle", *LOADS, "routes"])
    args = parser.parse_args()
    common.need("nginx", "haproxy", "wrk", "h2load", "openssl", "ss", "pgrep")
    common.own_network()
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    with start_proxies() as (client, proxies):
        print(f"{common.machine()}\n\n| | {' | '.join(proxy.name for proxy in proxies)} | nodectl / nginx |")
        print("|---|---|---|---|---|")
        # First, because freed memory that an allocator keeps would hide the growth.
        if "idle" in args.only:
            report("Idle TLS connection (HTTP/1.1), kB", [[idle_kb(proxy, args.connections) for proxy in proxies]])
        for title, load in (LOADS[name] for name in args.only if name in LOADS):
            report(title, measure(proxies, load, args))
        if "routes" in args.only:
            compare_table_sizes(client, proxies, args)
        for proxy in proxies:
            check_responses(proxy)


if __name__ == "__main__":
    main()
