#!/usr/bin/env python3
"""Releases swapped under load on three nodes: how many requests fail? Debian: busybox-static, wrk, nginx,
util-linux's nsenter.

An app of three instances behind the proxies of all nodes, each with a wrk of its own on kept connections.
Release after release is deployed by each strategy in turn; every other one is bad: it exits, or never listens, or
fails its probe. Each must end as it should (bad ones with exit status 1), and no request may fail: no connection
error, no answer but 2xx. With `--kill` the leader's machine dies in the middle of every tenth deploy, and is
switched on again after it; what its own wrk loses is told apart. Beside it, for the reader: three busybox httpd behind an
nginx whose upstream list is rewritten and reloaded for each swap, the old ones stopped as soon as the reload has returned,
or a second later.

Last, releases with no health settings: one listens and then exits, one answers only 500, and a good one answers 503 for 8 s.

Before the load: how long a deploy of a new release of three instances takes, image present, default probes.

  cargo build --release && bench/deploys.py [--binary FILE] [--deploys 200] [--kill] [--strategies rolling,recreate]"""

import argparse, json, os, pathlib, re, signal, subprocess, sys, tempfile, time
from common import *
from cluster import *

INSTANCES = 3
SEGMENT = 10  # deploys between two looks at what failed
HTTPD = '["httpd", "-f", "-p", "8080", "-h", "/www"]'
# A page with the status that /tmp/status holds.
PAGE = (
    "busybox mkdir -p /tmp/cgi-bin; cd /tmp/cgi-bin; echo '#!/bin/sh' >index.cgi; busybox chmod +x index.cgi; "
    "echo 'read s </tmp/status; echo HTTP/1.0 $s X; echo' >>index.cgi; httpd -f -p 8080 -h /tmp"
)
KINDS = {
    "good": f"command = {HTTPD}",
    "exits": 'command = ["sh", "-c", "echo no such setting; exit 3"]',
    "mute": 'command = ["sleep", "1000"]\nhealth = { grace = "1s" }',
    "unwell": f'command = {HTTPD}\nhealth = {{ http = "/no", grace = "1s" }}',
    "listens": f"command = {json.dumps(['sh', '-c', 'busybox timeout 1 busybox nc -ll -p 8080 -e sleep 5; exit 3'])}",
    "errors": f"command = {json.dumps(['sh', '-c', f'echo 500 >/tmp/status; {PAGE}'])}",
    "warms": f"command = {json.dumps(['sh', '-c', f'echo 503 >/tmp/status; (sleep 8; echo 200 >/tmp/status) & {PAGE}'])}",
}
ORDER = ["good", "exits", "good", "mute", "good", "unwell"]
UNCONFIGURED = ["good", "listens", "errors", "warms"]
STRATEGIES = {
    "rolling": 'strategy = "rolling"',
    "recreate": 'strategy = "recreate"',
    "bluegreen": 'strategy = "bluegreen"',
    "canary": 'strategy = "canary"\ncanary = { weight = 10, for = "2s", min_requests = 10 }',
}

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--deploys", type=int, default=200)
parser.add_argument("--connections", type=int, default=4, help="at each proxy")
parser.add_argument("--pause", type=int, default=2, help="ms between an answer and the next request: leaves the deploys some CPU")
parser.add_argument("--kill", action="store_true", help="the leader's machine dies in every tenth deploy")
parser.add_argument("--strategies", default=",".join(STRATEGIES))
parser.add_argument("--no-nginx", action="store_true")
options = parser.parse_args()

own_network()
need("nsenter", "busybox", "wrk", *([] if options.no_nginx else ["nginx"]))


class Load:
    """wrk until it is ended."""

    def __init__(self, url, host, folder, inside=None):
        script = pathlib.Path(folder) / "pause.lua"
        script.write_text(f"function delay() return {options.pause} end\n")
        enter = ["nsenter", "-t", str(inside), "-n"] if inside else []
        self.process = subprocess.Popen(
            [*enter, "wrk", "-t1", f"-c{options.connections}", "-d24h", "--timeout", "20s", "-s", str(script), "-H", f"Host: {host}", url],
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def end(self):
        """(requests, failed, what wrk says of the failed)."""
        self.process.send_signal(signal.SIGINT)
        said = self.process.communicate(timeout=60)[0]
        total = re.search(r"(\d+) requests in", said)
        if not total:
            sys.exit(f"wrk says: {said}")
        odd = [line.strip() for line in said.splitlines() if "Non-2xx" in line or "Socket errors" in line]
        return int(total[1]), sum(int(n) for line in odd for n in re.findall(r"\b(\d+)\b(?!xx)", line.split(":", 1)[1])), odd


made = 0


def manifest(folder, kind, strategy):
    global made
    made += 1
    path = pathlib.Path(folder) / "nodectl.toml"
    path.write_text(
        f'app = "shop"\nimage = "shop:1"\n[env]\nROUND = "{made}"\n[process.web]\ncount = {INSTANCES}\ncpu = "10m"\nmemory = "32MB"\n'
        f'port = 8080\nstop = {{ grace = "1s" }}\n{KINDS[kind]}\n[deploy]\n{strategy}\n')
    return str(path)


def deploy(nodes, at, kind, strategy):
    """Seconds; ends the measurement if it does not end as it should."""
    begin = time.monotonic()
    done = subprocess.run(
        [NODECTL, "deploy", "--yes", "-f", manifest(nodes.data, kind, strategy)], text=True, capture_output=True,
        env={**os.environ, "NODECTL_ADDR": f"unix://{nodes.socket(at)}"})
    if (done.returncode == 0) != (kind in ("good", "warms")):
        sys.exit(f"a release that is {kind} by {strategy!r} ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return time.monotonic() - begin


def known(nodes):
    """The strategies that this binary has."""
    found = {}
    for name in options.strategies.split(","):
        try:
            nodes.at("node-1", "plan", "-f", manifest(nodes.data, "good", STRATEGIES[name]))
            found[name] = STRATEGIES[name]
        except Failed as why:
            print(f"without {name}: {str(why).splitlines()[-1].strip()}")
    return found


def segment(nodes, strategies, first, count, totals, order=ORDER):
    addresses = {machine["name"]: machine["address"] for machine in nodes.machines()}
    loads = {name: Load(f"http://{ip}:80/", "shop.localhost", nodes.data, nodes.process.pid) for name, ip in addresses.items()}
    killed, took = None, []
    for n in range(first, first + count):
        name = list(strategies)[n // len(order) % len(strategies)]
        kind = order[n % len(order)]
        if options.kill and n % SEGMENT == SEGMENT - 1:
            killed = nodes.leader()
            at = next(name for name in nodes.names() if name != killed)
            fall = subprocess.Popen(["sh", "-c", f"sleep 0.3; exec {NODECTL} cluster chaos kill {killed} --data-dir {nodes.data}"], stdout=subprocess.DEVNULL)
            took.append(deploy(nodes, at, kind, strategies[name]))
            fall.wait()
        else:
            took.append(deploy(nodes, nodes.names()[n % len(nodes.names())], kind, strategies[name]))
    for name, load in loads.items():
        requests, failed, odd = load.end()
        to = "at the killed" if name == killed else "failed"
        totals["requests"] += requests
        totals[to] += failed
        if failed:
            print(f"  {to}: {failed} through {name}, in deploys {first + 1} to {first + count}:", *odd, flush=True)
    if killed:
        nodes.regain(killed)
    print(f"{first + count:4} deploys, median {median(took):.2f} s; {totals['requests']} requests, {totals['failed']} failed", flush=True)


def ours():
    totals = {"requests": 0, "failed": 0, "at the killed": 0}
    with stage(3) as nodes:
        nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
        strategies = known(nodes)
        deploy(nodes, "node-1", "good", "")
        quiet = [deploy(nodes, "node-1", "good", "") for _ in range(min(20, options.deploys))]
        print(f"a new release of {INSTANCES}, nothing else going on: median {median(quiet):.2f} s, max {max(quiet):.2f} s (wanted: under 3 s)", flush=True)
        for first in range(0, options.deploys, SEGMENT):
            segment(nodes, strategies, first, min(SEGMENT, options.deploys - first), totals)
        unconfigured = dict.fromkeys(totals, 0)
        segment(nodes, {"default": ""}, 0, len(UNCONFIGURED), unconfigured, UNCONFIGURED)
        print(f"with no health settings: {unconfigured['failed']} of {unconfigured['requests']} requests failed (wanted: 0)")
    return totals, strategies


def nginx(swaps, linger):
    """(requests, failed, what wrk says) of as many swaps behind an nginx."""
    with tempfile.TemporaryDirectory(prefix="bench-nginx-") as folder:
        os.chmod(folder, 0o755)
        (pathlib.Path(folder) / "index.html").write_text("x" * 127 + "\n")
        port = 20000

        def start():
            nonlocal port
            ports = range(port, port + INSTANCES)
            port += INSTANCES
            servers = [subprocess.Popen(["busybox", "httpd", "-f", "-p", f"127.0.0.1:{p}", "-h", folder]) for p in ports]
            for p in ports:
                until("a server", lambda: answers(f"127.0.0.1:{p}"))
            upstreams = "".join(f"server 127.0.0.1:{p};" for p in ports)
            pathlib.Path(folder, "nginx.conf").write_text(
                f"pid {folder}/pid; error_log {folder}/errors; worker_processes 1; events {{}} http {{ access_log off; "
                f"upstream shop {{ {upstreams} }} server {{ listen 127.0.0.1:8081; location / {{ proxy_pass http://shop; }} }} }}")
            return servers

        command = ["nginx", "-e", f"{folder}/errors", "-c", f"{folder}/nginx.conf"]
        servers, load = start(), None
        try:
            run(*command)
            load = Load("http://127.0.0.1:8081/", "shop.localhost", folder)
            for _ in range(swaps):
                old, servers = servers, start()
                run(*command, "-s", "reload")
                time.sleep(linger)
                for server in old:
                    end(server)
                time.sleep(1)  # a deploy of ours takes longer
            return load.end()
        finally:
            for process in [*servers, *([load.process] if load else [])]:
                end(process)
            subprocess.run([*command, "-s", "stop"], capture_output=True)


totals, strategies = ours()
print(machine())
print(f"{options.deploys} deploys ({', '.join(strategies)}; half of them bad{', the leader killed in every tenth' if options.kill else ''}) "
      f"under {3 * options.connections} connections")
print(f"  failed: {totals['failed']} of {totals['requests']} requests (wanted: 0)"
      + (f"; {totals['at the killed']} on connections to the killed node" if options.kill else ""))
if not options.no_nginx:
    for linger in (0, 1):
        requests, failed, odd = nginx(options.deploys // 2, linger)
        print(f"  nginx, {options.deploys // 2} good swaps, old ones stopped {linger} s after the reload: {failed} of {requests} failed", *odd)
