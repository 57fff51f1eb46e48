#!/usr/bin/env python3
"""One of three nodes dies under HTTP load: what do clients of the two others notice, and when does
the app have all its instances again? Debian: busybox-static, util-linux's nsenter.

An app of six instances, two on each node; closed-loop clients with idempotent GETs on kept
connections at the proxies of the nodes that stay. The machine dies with all that runs on it
(`chaos kill`); the kernel closes its connections as it dies, which others may notice. With
`--silent` its cable is cut first, as when a plug is pulled. All times count from the start of the
command that cuts or kills, which is before the loss. Then the machine is switched on again, the instances are
spread again, and the next node is killed.

- failed: no 200 through the nodes that stay (an error, or nothing in 10 s)
- slow: an answer that took more than 500 ms; last: when the last of both was over, 0 if there was none
- slowest: of all after the command, seen from 20 ms up
- six ready: as the nodes that stay report it, instances on the dead node not counted

  cargo build --release && bench/loss.py [--binary FILE] [--rounds 5] [--clients 8] [--silent]"""

import argparse, json, os, pathlib, signal, socket, subprocess, sys, threading, time
from common import *
from cluster import *

SLOW_S = 0.5
NOTED_S = 0.02
GIVE_UP_S = 10
PAUSE_S = 0.003  # between the answer and the next request of a client
INSTANCES = 6


def clients(addresses, each):
    """In the machines' network: asks until its input is closed, and prints what it saw."""
    odd, counts, over = [], {}, threading.Event()

    def ask(address):
        stream, good = None, 0
        while not over.is_set():
            begin, why = time.monotonic(), None
            try:
                if stream is None:
                    stream = socket.create_connection((address, 80), GIVE_UP_S)
                    stream.settimeout(GIVE_UP_S)
                    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                stream.sendall(b"GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n")
                answer = http.client.HTTPResponse(stream, method="GET")
                answer.begin()
                answer.read()
                if answer.status != 200:
                    why = str(answer.status)
                if answer.will_close:
                    stream.close()
                    stream = None
            except (OSError, http.client.HTTPException) as error:
                why, stream = f"{type(error).__name__}: {error}", None
            end = time.monotonic()
            good += why is None
            if why or end - begin > NOTED_S:
                odd.append({"begin": begin, "end": end, "at": address, "failed": why})
            time.sleep(PAUSE_S)
        counts[threading.get_ident()] = good

    threads = [threading.Thread(target=ask, args=[address]) for address in addresses for _ in range(each)]
    for thread in threads:
        thread.start()
    sys.stdin.read()
    over.set()
    for thread in threads:
        thread.join()
    print(json.dumps({"good": sum(counts.values()), "odd": odd}))


if sys.argv[1:2] == ["--clients-at"]:
    clients(sys.argv[3:], int(sys.argv[2]))
    sys.exit()

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--rounds", type=int, default=5)
parser.add_argument("--clients", type=int, default=8, help="at each of the two proxies")
parser.add_argument("--silent", action="store_true", help="cut the machine's cable first, so that nobody hears of its death")
options = parser.parse_args()

own_network()
need("nsenter", "busybox")


def ready(nodes, at):
    """How many instances are ready, by node."""
    found = {}
    for instance in json.loads(nodes.at(at, "status", "shop", "-o", "json"))["apps"][0]["instances"]:
        if instance.get("ready") and instance.get("desired") == "run":
            found[instance["node"]] = found.get(instance["node"], 0) + 1
    return found


def spread(nodes):
    """Two on each: instances that were replaced elsewhere don't come back by themselves."""
    even = lambda: ready(nodes, "node-1") == {name: INSTANCES // 3 for name in nodes.names()}
    deadline = time.monotonic() + 15
    while time.monotonic() < deadline:
        if even():
            return
        time.sleep(0.2)
    for count in (1, INSTANCES):
        nodes.at("node-1", "scale", f"web={count}", "-a", "shop")
        until(f"{count} instances", lambda: sum(ready(nodes, "node-1").values()) == count, 60)
    if not even():
        print(f"    (uneven: {ready(nodes, 'node-1')})")


def round_of(nodes, victim):
    addresses = {m["name"]: m["address"] for m in nodes.machines()}
    was_leader = nodes.leader() == victim
    staying = [name for name in nodes.names() if name != victim]
    there = ready(nodes, staying[0]).get(victim, 0)
    load = subprocess.Popen(
        ["nsenter", "-t", str(nodes.process.pid), "-n", sys.executable, __file__, "--clients-at", str(options.clients),
         *(addresses[name] for name in staying)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        time.sleep(3)
        begin = time.monotonic()
        lost = nodes.lose(victim, options.silent)
        begin = lost if options.silent else begin
        killed = time.monotonic() - begin

        def whole():
            try:
                now = [ready(nodes, name) for name in staying]
            except Failed:
                return False
            time.sleep(0.05)
            return all(sum(n for node, n in one.items() if node != victim) >= INSTANCES for one in now)

        until("all instances are ready again", whole, 120)
        whole_after = time.monotonic() - begin
        time.sleep(2)
        seen = json.loads(load.communicate(timeout=60)[0])
    finally:
        end(load, signal.SIGKILL)
    nodes.regain(victim)
    after = [one for one in seen["odd"] if one["end"] >= begin]
    is_odd = lambda one: one["failed"] or one["end"] - one["begin"] > SLOW_S
    before = [one for one in seen["odd"] if one["end"] < begin and is_odd(one)]
    odd = [one for one in after if is_odd(one)]
    failed = [one for one in odd if one["failed"]]
    return {
        "victim": victim + (", the leader" if was_leader else ""), "instances there": there, "good": seen["good"],
        "before": len(before), "failed": len(failed), "slow": len(odd) - len(failed), "why": sorted({one["failed"] for one in failed}),
        "slowest": max((one["end"] - one["begin"] for one in after), default=0),
        "last": max((one["end"] - begin for one in odd), default=0), "killed": killed, "six": whole_after,
    }


results = []
with stage(3) as nodes:
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
    manifest = pathlib.Path(nodes.data) / "nodectl.toml"
    # Instances that all fit on two nodes of a small machine.
    manifest.write_text(f'app = "shop"\nimage = "shop:1"\n\n[process.web]\ncount = {INSTANCES}\ncpu = "10m"\nmemory = "32MB"\nport = 8080\n')
    nodes.at("node-1", "deploy", "-f", str(manifest))
    for n in range(options.rounds):
        spread(nodes)
        one = round_of(nodes, nodes.names()[(n + 1) % 3])
        results.append(one)
        print(f"{n + 1:3} {one['victim']} with {one['instances there']} (command took {one['killed']:.2f} s): failed {one['failed']}, "
              f"slow {one['slow']}, slowest {one['slowest']:.2f} s, last over at {one['last']:.2f} s, six ready at {one['six']:.1f} s; "
              f"{one['good']} good, odd before the kill {one['before']}", *one["why"], flush=True)

print(machine())
print(f"{options.rounds} {'silent ' if options.silent else ''}losses of a node under {options.clients} clients at each other, load {os.getloadavg()[0]:.1f}")
print(f"  failed through the others: {sum(one['failed'] for one in results)} of {sum(one['good'] + one['failed'] for one in results)} (wanted: 0)")
for key, what, wanted in (("last", "last failed or slow answer over", "1"), ("six", "six instances ready again", "5")):
    values = [one[key] for one in results]
    print(f"  {what}: median {median(values):.2f} s, max {max(values):.2f} s (wanted: within {wanted} s)")
