#!/usr/bin/env python3
"""Instructions, allocations, timers and system calls for one proxied request, counted by callgrind, beside nginx.

One worker serves 32 requests at a time, as in deployed.py, with the access log on. Each case runs twice, with
different numbers of requests, and the difference leaves out startup and handshakes. A hop's figure is the sum of
both proxies. Valgrind turns each clock read into a system call, so these have a column of their own.

  CARGO_PROFILE_RELEASE_STRIP=none cargo build --release -p nodectl-proxy --features valgrind --examples
  bench/instructions.py [--program FILE] [--only http1] [--keep DIRECTORY]

The shipped binary cannot be used, because it refuses to run without seccomp, which valgrind lacks.
Takes about a minute. Needs root, valgrind, nginx, h2load (nghttp2-client) and openssl.
"""

import argparse
import contextlib
import http.client
import json
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import proxy

HOST = "bench.localhost"
# More than the access log holds, so that the measured requests reuse its records.
WARM_UP = 1200
CASES = {"nginx": "nginx, HTTP/1.1", "http1": "HTTP/1.1", "http2": "HTTP/2 over TLS", "hop": "HTTP/1.1 to another node"}
CLOCK_CALLS = ("clock_gettime", "gettimeofday")
COLUMNS = {"allocations": "Allocations", "timers": "Timers", "calls": "System calls", "clock": "Clock reads"}
# The functions whose calls are counted. nginx takes small blocks from a request's pool; its tree holds the timers.
FUNCTIONS = {
    "allocations": r"mi_(?:malloc|zalloc|realloc)_aligned|malloc|calloc|posix_memalign",
    "timers": r"ngx_rbtree_insert|.*tokio::runtime::time.*::reregister",
}


def frame(tag: int, message: bytes) -> bytes:
    body: bytes = proxy.field(tag, message)
    return b"np\x01\x00" + len(body).to_bytes(4, "little") + body


@contextlib.contextmanager
def stopping(process: subprocess.Popen[bytes]) -> Iterator[None]:
    with process:
        try:
            yield
        finally:
            process.terminate()


@contextlib.contextmanager
def https_listener(folder: Path, port: int) -> Iterator[None]:
    """Gives the proxy a certificate and a listener over its control socket, as a node does."""
    certificate = {
        "hosts": [HOST],
        "not_after_ms": 2**50,
        "chain_pem": (folder / "1.pem").read_text(),
        "key_pem": (folder / "1.key").read_text(),
    }
    with socket.socket(socket.AF_UNIX) as control, proxy.listening(port) as listener:
        listener.setblocking(False)
        control.connect(str(folder / "edge.sock"))
        control.sendall(frame(9, proxy.field(1, json.dumps({"certificates": [certificate]}))))
        socket.send_fds(control, [frame(10, proxy.number(1, 1))], [listener.fileno()])
        yield


def under_callgrind(program: str, folder: Path, name: str) -> list[str]:
    profile = folder / "out" / f"{name}.out"
    # Callgrind writes it after the proxy has changed its user.
    profile.touch()
    profile.chmod(0o666)
    files = [f"--callgrind-out-file={profile}", "--compress-strings=no", f"--log-file={profile.with_suffix('.log')}"]
    return ["valgrind", "--tool=callgrind", "--vgdb=no", "--trace-syscalls=yes", *files, program]


def start_nginx(port: int, backend: str, folder: Path) -> subprocess.Popen[bytes]:
    site = proxy.NGINX_PROXY.format(port=port, backend=backend)
    path = folder / "proxy.conf"
    path.write_text("master_process off;" + proxy.NGINX.format(name="proxy", folder=folder, http=site))
    return subprocess.Popen([*under_callgrind("nginx", folder, "nginx"), "-c", path, "-p", folder])


@contextlib.contextmanager
def proxies(case: str, program: str, backend: str, folder: Path) -> Iterator[int]:
    """Starts the proxies of a case, and yields the port for clients."""
    port = proxy.free_port()
    with contextlib.ExitStack() as stack:

        def start(name: str, port: int, backend: str | None, hop: proxy.Hop | None) -> None:
            command = under_callgrind(program, folder, name)
            stack.enter_context(stopping(proxy.start_ours(command, port, backend, folder, name, hop)))

        if case == "nginx":
            stack.enter_context(stopping(start_nginx(port, backend, folder)))
            proxy.wait_for(port)
        elif case == "hop":
            reach = f"127.0.0.1:{proxy.free_port()}"
            start("owner", proxy.free_port(), backend, proxy.Hop(folder, 2, 1, listen=reach))
            start("edge", port, None, proxy.Hop(folder, 1, 2, reach=reach))
        else:
            start("edge", port, backend, None)
        if case == "http2":
            port = proxy.free_port()
            stack.enter_context(https_listener(folder, port))
        yield port

    for control in folder.glob("*.sock"):
        control.unlink()


def check_response(case: str, port: int) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    if case == "http2":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection.sock = context.wrap_socket(socket.create_connection(("127.0.0.1", port), 60), server_hostname=HOST)

    with contextlib.closing(connection):
        connection.request("GET", "/", headers={"Host": HOST})
        response = connection.getresponse()
        body = response.read().decode()
    lacks_id = case != "nginx" and not response.getheader("x-request-id")
    if (response.status, body) != (200, proxy.BODY) or lacks_id:
        sys.exit(f"wrong response: {response.status}\n{response.headers}{body}")


def send_requests(case: str, port: int, requests: int) -> None:
    is_http2 = case == "http2"
    http2 = ["-c8", "-m4", "--tls13-ciphers=TLS_AES_128_GCM_SHA256", f"https://{HOST}/"]
    options = http2 if is_http2 else ["-c32", "--h1", f"http://{HOST}/"]
    command = ["h2load", f"-n{requests}", f"--connect-to=127.0.0.1:{port}", *options]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout

    protocol = "h2" if is_http2 else "http/1.1"
    expected = [f"protocol: {protocol}", f"status codes: {requests} 2xx", f"({requests * len(proxy.BODY)}) data"]
    if not all(text in output for text in expected):
        sys.exit(f"requests failed:\n{output}")


def count(case: str, program: str, backend: str, folder: Path, requests: int) -> Counter[str]:
    """Returns the counts of a whole run, and leaves its profiles in `folder`/out."""
    shutil.rmtree(folder / "out", ignore_errors=True)
    (folder / "out").mkdir()
    with proxies(case, program, backend, folder) as port:
        check_response(case, port)
        send_requests(case, port, requests)

    counts: Counter[str] = Counter()
    for log in folder.glob("out/*.log"):
        text = log.read_text()
        counts["instructions"] += int(re.findall(r"Collected : (\d+)", text)[0])
        for name in re.findall(r"SYSCALL\[[\d,]+\]\(\d+\) (?:sys_)?(\w+)", text):
            counts["clock" if name in CLOCK_CALLS else "calls"] += 1

        profile = log.with_suffix(".out").read_text()
        for column, functions in FUNCTIONS.items():
            calls = re.findall(rf"^cfn=(?:{functions})\ncalls=(\d+)", profile, re.MULTILINE)
            counts[column] += sum(map(int, calls))
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--program", default="target/release/examples/proxy-for-valgrind")
    parser.add_argument("--requests", type=int, default=2000)
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--keep", type=Path, help="directory for the profiles, for callgrind_annotate")
    args = parser.parse_args()
    if missing := [tool for tool in ("valgrind", "nginx", "h2load", "openssl", args.program) if not shutil.which(tool)]:
        sys.exit(f"skipped: needs {', '.join(missing)}")

    with tempfile.TemporaryDirectory(prefix="bench-") as name:
        folder, port = Path(name), proxy.free_port()
        proxy.certificates(folder, (1, 2))
        folder.chmod(0o755)
        site = proxy.NGINX_BACKEND.format(port=port, body=proxy.BODY)

        with stopping(proxy.start_nginx("backend", proxy.LOAD_CORE, site, folder)):
            proxy.wait_for(port)
            print(f"| Per request | Instructions | {' | '.join(COLUMNS.values())} |\n|---|---|---|---|---|---|")
            for case in args.only:
                short, long = (
                    count(case, args.program, f"127.0.0.1:{port}", folder, requests)
                    for requests in (WARM_UP, WARM_UP + args.requests)
                )
                each = {key: (long[key] - short[key]) / args.requests for key in long}
                cells = " | ".join(f"{each.get(column, 0):.1f}" for column in COLUMNS)
                print(f"| {CASES[case]} | {each['instructions']:,.0f} | {cells} |")
                for profile in folder.glob("out/*.out") if args.keep else []:
                    shutil.copy(profile, args.keep / f"{case}-{profile.name}")


if __name__ == "__main__":
    main()
