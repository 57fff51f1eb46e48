#!/usr/bin/env python3
"""The leader is killed: how long are no writes accepted through the others? nodectl with three
nodes beside etcd with three members, killed in turns on the same disk. Debian: etcd-server.

Through each of the two others goes a new write every 25 ms, by the same client on both sides,
whatever became of those before; a call is given up after 4 s. Ours is `Restart` of an app without
instances, etcd's a Put of 64 bytes, as in writes.py. Both keep their default timing.

- pause: the longest time, around the kill, without an acknowledged write through any of the two;
  it is independent of how long the killing takes
- kill: from the kill's return to the first acknowledgement of a write that was begun after it
- both: the same until each of the two has acknowledged one

`chaos kill` ends a whole machine and returns when it is gone; of etcd the process gets kill -9. On
both sides the kernel closes the dead one's connections, which its peers may notice. With `--silent`
our machine's cable is cut before, as when a plug is pulled, and etcd's members die as without; ours
counts from just before the cut, so only the pause is compared.

  cargo build --release && bench/failover.py [--binary FILE] [--kills 30] [--silent | --process]"""

import argparse, math, pathlib, threading
from common import *
from cluster import *

EVERY_S = 0.025
parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--kills", type=int, default=30)
parser.add_argument("--process", action="store_true", help="of nodectl too kill the process alone; it is started again after 0.2 s")
parser.add_argument("--silent", action="store_true", help="of nodectl cut the machine's cable first, so that nobody hears of its death")
options = parser.parse_args()

own_network()
need("etcd")


def measure(connections, kill):
    """Kills in the midst of writes; (pause, kill, both, failed calls, calls), of the failed ones
    whether they were begun after the kill, and how long they took."""
    acknowledged = lambda one: sum(ok for _, _, ok in one.done)
    call(connections, 60, EVERY_S, lambda: all(acknowledged(one) >= 20 for one in connections))
    killed = []

    def do():
        try:
            killed.append(kill())
        except BaseException as error:
            killed.append(error)

    before = time.monotonic()
    thread = threading.Thread(target=do)
    thread.start()

    def first(one):
        return min((end - killed[0] for begin, end, ok in one.done if ok and begin >= killed[0]), default=math.inf)

    def is_over():
        if killed and not isinstance(killed[0], float):
            sys.exit(f"could not kill: {killed[0]}")
        return bool(killed) and all(first(one) < math.inf for one in connections)

    call(connections, 60, EVERY_S, is_over)
    if not is_over():
        sys.exit("no write was accepted for a minute")
    # What is under way ends too: whether it fails is counted.
    after = time.monotonic()
    call(connections, Calls.PATIENCE_S + 1, EVERY_S,
         lambda: time.monotonic() > after + 0.5 and not any(at < after for one in connections for at, _ in one.asked.values()))
    acks = sorted(end for one in connections for _, end, ok in one.done if ok)
    pause = max(b - a for a, b in zip(acks, acks[1:]) if b >= before)
    firsts = [first(one) for one in connections]
    calls = [one_call for one in connections for one_call in one.done if one_call[0] >= before - 0.5]
    failed = [(begin > killed[0], end - begin) for begin, end, ok in calls if not ok]
    for one in connections:
        one.close()
    return pause, min(firsts), max(firsts), failed, len(calls)


def ours(nodes):
    leader = nodes.leader()

    def kill():
        if options.process:
            nodes.chaos("kill", "--process", leader)
            return time.monotonic()
        return nodes.lose(leader, options.silent)

    result = measure([Calls(nodes.socket(name), *RESTART) for name in nodes.names() if name != leader], kill)
    if options.process:
        nodes.wait_for_voters()
    else:
        nodes.regain(leader)
    return result


def theirs(members):
    leader = members.leader()
    result = measure([Calls(members.port(name), *PUT) for name in members.names if name != leader], lambda: members.kill(leader))
    members.start(leader)
    until("etcd is healthy", lambda: all(map(members.healthy, members.names)), 60)
    return result


def at(share, values):
    values = sorted(values)
    return values[min(len(values) - 1, math.ceil(share * len(values)) - 1)]


def said(failed, calls):
    text = f"{len(failed)} of {calls} calls failed"
    if failed:
        took = [seconds for _, seconds in failed]
        text += f" ({sum(late for late, _ in failed)} begun after the kill), after {min(took):.2f} to {max(took):.2f} s"
    return text


results = {"nodectl": [], "etcd": []}
with stage(3) as nodes, etcd(3) as members:
    archive = busybox_archive(f"{nodes.data}/shop.tar")
    manifest = pathlib.Path(nodes.data) / "nodectl.toml"
    manifest.write_text('app = "load"\nimage = "shop:1"\n\n[process.web]\ncount = 0\nport = 8080\n')
    nodes.at("node-1", "image", "load", archive)
    nodes.at("node-1", "deploy", "-f", str(manifest))
    for n in range(options.kills):
        for side, one in (("nodectl", lambda: ours(nodes)), ("etcd", lambda: theirs(members))):
            results[side].append(one())
            pause, kill, both, failed, calls = results[side][-1]
            print(f"{n + 1:3} {side:8} pause {pause:.2f} s, kill {kill:.2f}, both {both:.2f}, {said(failed, calls)}", flush=True)

print(machine())
how = "process" if options.process else "machine, silently" if options.silent else "machine"
print(f"{options.kills} kills of the leader ({how}; etcd: process) each, in turns, load {os.getloadavg()[0]:.1f}; seconds")
summary = {}
for place, what in enumerate(("pause", "kill", "both")):
    for side, all_of in results.items():
        if options.silent and what != "pause":
            continue
        values = [one[place] for one in all_of]
        summary[what, side] = at(0.5, values), at(0.99, values), max(values)
        print(f"  {what:6} {side:8} p50 {summary[what, side][0]:.2f}, p99 {summary[what, side][1]:.2f}, max {summary[what, side][2]:.2f}")
for side, all_of in results.items():
    print(f"  {side:8} through the others {said([call for one in all_of for call in one[3]], sum(one[4] for one in all_of))}")
ratio = summary["pause", "nodectl"][0] / summary["pause", "etcd"][0]
print(f"  pause, p50: {ratio:.2f} of etcd's (wanted: at most 0.4 of it, p99 at most 2 s, no failed call)")
