#!/usr/bin/env python3
"""Durable writes through the API beside etcd, on the same disk, in turns: 1, 64 and (with three
members) 256 clients, each on its own connection, each waiting for its answer before it asks again.

The load is h2load's on both sides: gRPC requests over HTTP/2, ours on the Unix socket, etcd's on
loopback. Ours is `Restart` of an app without instances (it looks whether the app is
there, raises its generation, adds an event, and answers when that is applied); etcd's is a Put of
64 bytes under one key. That no write is answered that was not made is checked after each round: by
the index of our state, by etcd's revision. Debian: etcd-server nghttp2-client.

With `--members 3` nodectl is three nodes (`init` and `join`, mTLS between them) and etcd three members
(plaintext between them), all on loopback; with `--machines` the nodes are in network namespaces of
their own (`dev --nodes 3`), with a bridge and a firewall on the way, and etcd stays on loopback. One client asks the leader; more are spread
evenly over all three members, as many at each, or with `--at leader` all at the leader.

  cargo build --release && bench/writes.py [--binary FILE] [--members 3] [--machines] [--at leader] [SECONDS] [ROUNDS]"""

import argparse, contextlib, json, os, pathlib, re, shutil, sys, tempfile, time
from concurrent.futures import ThreadPoolExecutor
from common import *
from cluster import DISK, PUT, RESTART, etcd, framed, loopback, stage

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("seconds", nargs="?", default="5")
parser.add_argument("rounds", nargs="?", type=int, default=3)
parser.add_argument("--members", type=int, choices=(1, 3), default=1)
parser.add_argument("--machines", action="store_true", help="each node in a namespace of its own")
parser.add_argument("--at", choices=("all", "leader"), default="all", help="where several clients ask")
options = parser.parse_args()
CLIENTS = (1, 64) if options.members == 1 else (1, 64, 256)
WANTED = {(1, 64): 1, (3, 1): 1.1, (3, 64): 2.5, (3, 256): 3}

own_network()
need("etcd", "h2load")


class Ours:
    def __init__(self, folder, client, sockets, leader):
        self.client, self.sockets, self.leader = client, sockets, leader
        self.body = folder / "restart"
        self.body.write_bytes(framed(RESTART[1]))
        manifest = folder / "nodectl.toml"
        manifest.write_text('app = "load"\nimage = "shop:1"\n\n[process.web]\ncount = 0\nport = 8080\n')
        client("image", "load", busybox_archive(f"{folder}/shop.tar"))
        client("deploy", "-f", str(manifest))

    def members(self):
        first = self.leader()
        return [[f"http://localhost{RESTART[0]}", f"--base-uri=unix:{self.sockets[name]}"]
                for name in sorted(self.sockets, key=lambda name: name != first)]

    def written(self):
        return json.loads(self.client("status", "-o", "json"))["index"]


class Theirs:
    def __init__(self, folder, cluster):
        self.cluster = cluster
        self.body = folder / "put"
        self.body.write_bytes(framed(PUT[1]))

    def members(self):
        first = self.cluster.leader()
        return [[f"{self.cluster.url(name)}{PUT[0]}"] for name in sorted(self.cluster.names, key=lambda name: name != first)]

    def written(self):
        return self.cluster.revision(self.cluster.names[0])


def h2load(clients, body, target):
    out = run("h2load", "-c", str(clients), "-m", "1", "-D", options.seconds, "-H", "content-type: application/grpc",
              "-H", "te: trailers", "-d", str(body), *target[1:], target[0])
    done, failed = (int(re.search(pattern, out)[1]) for pattern in (r"(\d+) done", r"(\d+) failed"))
    if failed or not done:
        sys.exit(f"{done} answers, {failed} failed:\n{out}")
    _, most, mean = re.search(r"time for request:\s+(\S+)\s+(\S+)\s+(\S+)", out).groups()
    unit = lambda text: float(re.match(r"[\d.]+", text)[0]) * {"us": 0.001, "ms": 1, "s": 1000}[text.lstrip("0123456789.")]
    return done, unit(mean), unit(most)


def load(clients, side):
    """(writes a second, mean and greatest latency in ms)."""
    members = side.members()  # the leader first
    if clients == 1 or options.at == "leader":
        members = members[:1]
    shares = [clients // len(members) + (n < clients % len(members)) for n in range(len(members))]
    before, began = side.written(), time.monotonic()
    with ThreadPoolExecutor(len(members)) as pool:
        parts = list(pool.map(lambda part: h2load(part[0], side.body, part[1]), zip(shares, members)))
    wrote, took = side.written() - before, time.monotonic() - began
    done = sum(part[0] for part in parts)
    # Each client may have a last one under way when the time is over, which adds an audit entry; a cluster of several notes
    # things about itself as well, a few a second.
    spare = 2 * clients + (0 if options.members == 1 else 20 * took)
    if not 0 <= wrote - done <= spare:
        sys.exit(f"{done} answers, {wrote} writes")
    return done / float(options.seconds), sum(done * mean for done, mean, _ in parts) / done, max(part[2] for part in parts)


@contextlib.contextmanager
def ours(folder):
    if options.members == 1:
        with nodectl() as (client, _, data):
            yield Ours(folder, client, {"node": f"{data}/api.sock"}, lambda: "node")
    else:
        with (stage if options.machines else loopback)(options.members) as nodes:
            yield Ours(folder, lambda *args: nodes.at("node-1", *args), {n: nodes.socket(n) for n in nodes.names()}, nodes.leader)


folder = tempfile.mkdtemp(prefix="bench-", dir=DISK)
try:
    with ours(pathlib.Path(folder)) as we, etcd(options.members) as they:
        sides = {"nodectl": we, "etcd": Theirs(pathlib.Path(folder), they)}
        results = {}
        for side in sides.values():
            load(64, side)  # warms up
        for n in range(options.rounds):
            for clients in CLIENTS:
                for name in (list(sides), list(sides)[::-1])[n % 2]:
                    results.setdefault((clients, name), []).append(load(clients, sides[name]))
finally:
    shutil.rmtree(folder, ignore_errors=True)

print(machine())
where = "" if options.members == 1 else f", several clients at {'all of them' if options.at == 'all' else 'the leader'}"
print(f"{options.members} member(s) each{where}; {options.rounds} rounds of {options.seconds} s in turns, load {os.getloadavg()[0]:.1f}; medians of the rounds")
for clients in CLIENTS:
    rates = {}
    for name in sides:
        rate, mean, most = (median([r[i] for r in results[clients, name]]) for i in range(3))
        rates[name] = rate
        print(f"  {clients:3} clients, {name:8} {rate:7.0f} writes/s, mean {mean:6.2f} ms, greatest {most:6.1f} ms")
    wanted = WANTED.get((options.members, clients))
    print(f"  {clients:3} clients: {rates['nodectl'] / rates['etcd']:.2f} of etcd" + (f" (wanted: at least {wanted})" if wanted else ""))
