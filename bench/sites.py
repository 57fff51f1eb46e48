#!/usr/bin/env python3
"""CPU and bytes for the files of a site and of an app, beside nginx in the same run.

For a site, nginx serves the same files from disk, with gzip_static. For an app, both proxy to one container. Both keep
an access log. nodectl's CPU is that of all its processes: nodes, proxies, shims and the site's server. The row
"from another node" asks the second node of a cluster. Each figure is the median of the rounds.

  cargo build --release && bench/sites.py [--binary FILE] [--rounds 5] [--seconds 2] [ROW...]

Takes about four minutes. Needs root, nginx, wrk and curl.
"""

import argparse
import contextlib
import gzip
import json
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import cluster
import common

SCRIPT = "/assets/app-4f9c2e71.js"
BROWSER = {
    "User-Agent": "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/156.0.0.0",
    "Accept": "text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8",
    "Accept-Encoding": "gzip, deflate, br, zstd",
    "Cookie": "; ".join(f"c{number}={'x' * 90}" for number in range(12)),
}

TEMPORARY = " ".join(f"{kind}_temp_path /tmp;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
COMMON = f"sendfile on; keepalive_requests 100000000; types {{ text/html html; text/javascript js; }} {TEMPORARY}"
APP = f"""
daemon off; master_process off; user root; pid /tmp/pid; events {{ worker_connections 4096; }}
http {{
  access_log off; {COMMON}
  server {{
    listen 8080; root /www;
    location /assets/ {{ add_header Cache-Control "public, max-age=31536000, immutable"; }}
  }}
}}
"""
MANIFEST = """app = "app"
[process.web]
port = 8080
health = "/small"
[[route]]
host = "app.localhost"
[[route]]
host = "uncached.localhost"
cache = false
"""
PEER = """
daemon off; user root; worker_processes auto; pid {folder}/pid; events {{ worker_connections 4096; }}
http {{
  access_log {folder}/access combined buffer=64k; {common}
  upstream app {{ server {app}:8080; keepalive 128; keepalive_requests 100000000; }}
  server {{ listen 127.0.0.1:8090 reuseport; server_name site.localhost; gzip_static on; root {folder}/site; }}
  server {{
    listen 127.0.0.1:8090; server_name app.localhost uncached.localhost;
    location / {{
      proxy_pass http://app; proxy_http_version 1.1; proxy_buffering off; proxy_buffer_size 64k; proxy_buffers 4 64k;
      proxy_set_header Connection ""; proxy_set_header Host $host; proxy_set_header X-Request-Id $request_id;
      proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;
    }}
  }}
}}
"""


@dataclass(frozen=True)
class Row:
    key: str
    name: str
    host: str
    path: str
    reconnects: bool = False


@dataclass(frozen=True)
class Server:
    address: str
    is_nginx: bool = False
    # The command that enters the server's network.
    enter: tuple[str, ...] = ()


NODE = Server("127.0.0.1:8070")
NGINX = Server("127.0.0.1:8090", is_nginx=True)
ROWS = [
    Row("page", "A site's page of 8 kB", "site.localhost", "/index.html"),
    Row("script", "Its script of 400 kB", "site.localhost", "/app.js"),
    Row("picture", "Its picture of 150 kB", "site.localhost", "/picture.jpg"),
    Row("hashed", "An app's hashed script of 200 kB", "app.localhost", SCRIPT),
    Row("proxied", "A proxied page of 40 kB", "app.localhost", "/page.html"),
    Row("uncached", "The same, on a route with `cache = false`", "uncached.localhost", "/page.html"),
    Row("connection", "A response of 3 bytes, on a new connection", "app.localhost", "/small", reconnects=True),
]
REMOTE_ROW = Row("remote", "An app's hashed script, from another node", "app.localhost", SCRIPT)


def text(size: int) -> bytes:
    """Sources of Python's library, which compress as scripts do."""
    sources = sorted(Path(os.__file__).parent.glob("*.py"))
    return b"".join(path.read_bytes() for path in sources)[:size]


def write_files(directory: str, files: dict[str, bytes]) -> None:
    for name, content in files.items():
        path = Path(directory, name.lstrip("/"))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
        path.chmod(0o755)


def write_app() -> None:
    """An image of this machine's nginx."""
    program = shutil.which("nginx") or "nginx"
    libraries = re.findall(r"(/\S+) \(", common.run("ldd", program))
    write_files("app/root", {path: Path(path).read_bytes() for path in libraries})
    write_files(
        "app",
        {
            "Dockerfile": b'FROM scratch\nCOPY root /\nCMD ["/nginx", "-e", "stderr", "-c", "/nginx.conf"]\n',
            "nodectl.toml": MANIFEST.encode(),
            "root/nginx": Path(program).read_bytes(),
            "root/nginx.conf": APP.encode(),
            "root/etc/passwd": b"root:x:0:0::/:/\n",
            "root/etc/group": b"root:x:0:\n",
            "root/tmp/empty": b"",
            "root/www/small": b"ok\n",
            "root/www/page.html": text(40_000),
            f"root/www{SCRIPT}": text(200_000),
        },
    )


def cpu_seconds(server: Server) -> float:
    """This script has its own PID namespace, so every process in it is the script's."""
    nanoseconds = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            command = (process / "cmdline").read_text()
            is_nodectl = not command.startswith(("nginx: ", "/nginx", sys.executable))
            if command.startswith("nginx: ") if server.is_nginx else is_nodectl:
                nanoseconds += sum(int(file.read_text().split()[0]) for file in process.glob("task/*/schedstat"))
    return nanoseconds / 1e9


def arguments(server: Server, row: Row) -> list[str]:
    headers = {"Host": row.host, **BROWSER, **({"Connection": "close"} if row.reconnects else {})}
    options = [word for name, value in headers.items() for word in ("-H", f"{name}: {value}")]
    return [*options, f"http://{server.address}{row.path}"]


def cost_us(server: Server, row: Row, seconds: int) -> float:
    before = cpu_seconds(server)
    report = common.run(*server.enter, "wrk", "-t1", "-c16", f"-d{seconds}s", "--timeout", "10s", *arguments(server, row))
    requests = re.search(r"(\d+) requests in", report)
    if requests is None or "Non-2xx" in report:
        sys.exit(f"{row.name}: {report}")
    return (cpu_seconds(server) - before) / int(requests[1]) * 1e6


def download(server: Server, row: Row) -> int:
    """Checks the decoded body, and returns the bytes that were sent."""
    command = ["curl", "-sf", "--noproxy", "*", "--compressed", "-o", "body", "-w", "%{size_download}"]
    sent = common.run(*server.enter, *command, *arguments(server, row))
    directory = "site" if row.host == "site.localhost" else "app/root/www"
    if Path("body").read_bytes() != Path(directory + row.path).read_bytes():
        sys.exit(f"{row.name}: {server.address} sent another body")
    return int(sent)


def compare(ours: Server, row: Row, options: argparse.Namespace) -> None:
    if options.rows and row.key not in options.rows:
        return
    download(ours, row)
    # The cache compresses in the background, once.
    time.sleep(2)
    rounds = [[cost_us(server, row, options.seconds) for server in (ours, NGINX)] for _ in range(options.rounds)]
    costs = " | ".join(f"{statistics.median(column):.1f}" for column in zip(*rounds))
    ratio = statistics.median(own / theirs for own, theirs in rounds)
    print(f"| {row.name} | {costs} | {ratio:.2f} | {download(ours, row):,} | {download(NGINX, row):,} |", flush=True)


@contextlib.contextmanager
def nginx(folder: str, app_address: str) -> Iterator[None]:
    for name in ("index.html", "app.js"):
        Path(f"site/{name}.gz").write_bytes(gzip.compress(Path("site", name).read_bytes(), 9))
    Path("nginx.conf").write_text(PEER.format(folder=folder, app=app_address, common=COMMON))
    with subprocess.Popen(["nginx", "-e", "stderr", "-c", f"{folder}/nginx.conf"]) as process:
        try:
            common.until("nginx responds", lambda: common.answers(NGINX.address, "site.localhost"))
            yield
        finally:
            process.terminate()


def field_of_instance(status: str, name: str) -> str:
    """From the JSON status of an app with one instance."""
    return str(json.loads(status)["apps"][0]["instances"][0][name])


def compare_from_another_node(options: argparse.Namespace) -> None:
    with cluster.stage(3) as stage:
        stage.at("node-1", "deploy", "app")
        owner = field_of_instance(stage.at("node-1", "status", "app", "-o", "json"), "node")
        other = next(machine for machine in stage.machines() if machine["name"] != owner)
        compare(Server(f"{other['address']}:80", enter=("nsenter", "-t", str(stage.process.pid), "-n")), REMOTE_ROW, options)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("rows", nargs="*", help=", ".join(row.key for row in [*ROWS, REMOTE_ROW]))
    options = parser.parse_args()

    common.need("nginx", "wrk", "curl")
    common.own_network()
    if os.getpid() != 1:
        os.execvp("unshare", ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", sys.executable, *sys.argv])

    with tempfile.TemporaryDirectory(prefix="bench-") as folder, contextlib.chdir(folder):
        write_files("site", {"index.html": text(8_000), "app.js": text(400_000), "picture.jpg": os.urandom(150_000)})
        write_app()
        with common.nodectl(NODE.address, ("--https", "off")) as (client, _, _):
            client("deploy", "site")
            client("deploy", "app")
            address = field_of_instance(client("status", "app", "-o", "json"), "address").split(":")[0]

            print(common.machine())
            print("| Request | nodectl, µs | nginx, µs | nodectl / nginx | nodectl, bytes | nginx, bytes |")
            print("|---|---|---|---|---|---|")
            with nginx(folder, address):
                for row in ROWS:
                    compare(NODE, row, options)
                if not options.rows or REMOTE_ROW.key in options.rows:
                    compare_from_another_node(options)


if __name__ == "__main__":
    main()
