#!/usr/bin/env python3
"""What a cutover costs requests: an app with an instance on each node is deployed again and again while
clients load it. Debian: wrk busybox-static.

The same load runs twice in turns, for as long: over an app that nobody touches, and over one that is
deployed, one release right after the other. Reported are the requests that failed (wanted: none), the share
that had to be sent again (an instance's gate had closed, or its connection had) and that waited for an
instance, and how much later the head and body came, p50 and p99.

  cargo build --release && bench/gate.py [--binary FILE] [--nodes 3,5] [--seconds 20] [--rounds 3]"""

import argparse, pathlib, re, tempfile, threading
from common import *
from cluster import *

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--nodes", default="3,5")
parser.add_argument("--seconds", type=int, default=20, help="of load, each time")
parser.add_argument("--rounds", type=int, default=3)
parser.add_argument("--clients", type=int, default=8, help="more than nine overflow the listen backlog of the app, which adds TCP retransmissions")
options = parser.parse_args()

own_network()
need("wrk", "busybox")
HTTP = "127.0.0.1:8080"
# The first failures say what the proxy says of them.
TELL = """local told = 0
function response(status, headers, body)
  if status ~= 200 and told < 3 then told = told + 1; print("failed with " .. status, (body:gsub("%s+", " "))) end
end
"""
UNITS = {"us": 1e-3, "ms": 1, "s": 1e3, "m": 6e4}


TELLER = pathlib.Path(tempfile.mkdtemp()) / "tell.lua"
TELLER.write_text(TELL)


def load():
    """(requests, failed, p50 and p99 in ms)"""
    out = run("wrk", "-t1", f"-c{options.clients}", f"-d{options.seconds}", "--latency", "--timeout", "30", "-s", str(TELLER),
              "-H", "Host: gate.localhost", f"http://{HTTP}/")
    print(*re.findall(r"^failed with .*\n", out, re.M), sep="", end="", flush=True)
    quantile = {share: float(value) * UNITS[unit] for share, value, unit in
                re.findall(r"^ +(\d+)% +([\d.]+)(us|ms|s|m)\s*$", out, re.M)}
    if "99" not in quantile:
        sys.exit(f"nothing was answered:\n{out}")
    refused = re.search(r"Non-2xx or 3xx responses: (\d+)", out)
    broken = re.search(r"Socket errors: connect (\d+), read (\d+), write (\d+), timeout (\d+)", out)
    failed = int(refused[1]) if refused else 0
    failed += sum(map(int, broken.groups())) if broken else 0
    return int(re.search(r"(\d+) requests in", out)[1]), failed, quantile["50"], quantile["99"]


def counted(nodes, what):
    """A counter of the app's, over the proxies of all nodes."""
    pattern = re.compile(rf'^nodectl_proxy_{what}_total{{[^}}]*app="gate"[^}}]*}} ([\d.e+]+)$', re.M)
    return sum(float(value) for name in nodes.names() for value in pattern.findall(nodes.at("node-1", "cluster", "metrics", name)))


class Deploys:
    """One release after the other, until the end of the block."""

    def __init__(self, nodes, manifest):
        self.nodes, self.manifest, self.stop, self.done, self.error = nodes, manifest, threading.Event(), 0, None

    def release(self):
        self.done += 1
        # A release is another when its environment is; the clock makes it so in each round.
        self.manifest.write_text(
            f'app = "gate"\nimage = "shop:1"\n\n[env]\nROUND = "{time.monotonic()}"\n\n[process.web]\n'
            f'count = {self.nodes.nodes}\ncpu = "10m"\nmemory = "32MB"\nport = 8080\n')
        self.nodes.at("node-1", "deploy", "-f", str(self.manifest))

    def go_on(self):
        try:
            while not self.stop.is_set():
                self.release()
        except Failed as error:
            self.error = error

    def __enter__(self):
        self.thread = threading.Thread(target=self.go_on)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()
        if self.error:
            sys.exit(f"a deploy failed: {self.error}")


def measure(count):
    quiet, busy, deploys, again, waited = [], [], 0, 0, 0
    with stage(count) as nodes:
        archive = busybox_archive(f"{nodes.data}/shop.tar")
        nodes.at("node-1", "image", "load", archive)
        manifest = pathlib.Path(nodes.data) / "nodectl.toml"
        Deploys(nodes, manifest).release()
        until("the app answers", lambda: answers(HTTP, "gate.localhost"))
        load()
        for _ in range(options.rounds):
            quiet.append(load())
            before = counted(nodes, "retries"), counted(nodes, "requests_waited")
            with Deploys(nodes, manifest) as running:
                busy.append(load())
                running.stop.set()
            deploys += running.done
            again += counted(nodes, "retries") - before[0]
            waited += counted(nodes, "requests_waited") - before[1]
    requests, failed = sum(one[0] for one in busy), sum(one[1] for one in busy)
    p50, p99 = (median([one[place] for one in busy]) - median([one[place] for one in quiet]) for place in (2, 3))
    print(f"{count} nodes: {deploys} deploys of {count} instances, {requests} requests, {failed} failed (wanted: 0; without deploys "
          f"{sum(one[1] for one in quiet)} of {sum(one[0] for one in quiet)}); sent again {again / requests:.4%}, waited {waited / requests:.4%}")
    print(f"  p50 {median([one[2] for one in busy]):.2f} ms, {p50:+.2f} to without; "
          f"p99 {median([one[3] for one in busy]):.2f} ms, {p99:+.2f}", flush=True)


print(machine(), f"load {os.getloadavg()[0]:.1f}", flush=True)
for count in map(int, options.nodes.split(",")):
    measure(count)
