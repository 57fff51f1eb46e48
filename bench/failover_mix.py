#!/usr/bin/env python3
"""The leader of three nodes vanishes silently: how long does each kind of call wait?

Each of the other two nodes gets one call of each kind every 50 ms. The result of a round is the slowest
call of each kind, because a pause between acknowledgements hides a call that later ones overtake.

  cargo build --release && bench/failover_mix.py [--binary FILE] [--kills 10] [--timing wan]"""

import argparse
import pathlib
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import RESTART, Calls, Stage, call, field, stage
from common import busybox_archive, machine, own_network

INTERVAL_S = 0.05
CONFIG_KEY = field(1, field(2, b"load"))
KINDS = {
    "restart": RESTART,
    "config change": ("/nodectl.v1.Config/Change", CONFIG_KEY + field(2, field(1, b"A") + field(2, b"1"))),
    "config read": ("/nodectl.v1.Config/Show", CONFIG_KEY),
    "node list": ("/nodectl.v1.Nodes/List", b""),
}


def lose_leader(nodes: Stage) -> dict[str, list[tuple[float, bool]]]:
    """Returns the seconds and the success of each call, by kind."""
    leader = nodes.leader()
    sockets = [nodes.socket(name) for name in nodes.names() if name != leader]
    by_kind = {kind: [Calls(socket, *request) for socket in sockets] for kind, request in KINDS.items()}
    connections = [connection for group in by_kind.values() for connection in group]

    call(connections, 1, INTERVAL_S)
    began = time.monotonic()
    with ThreadPoolExecutor() as pool:
        loss = pool.submit(nodes.lose, leader, True)
        call(connections, 60, INTERVAL_S, loss.done)
        loss.result()
    # Long enough for a call that hangs to count as failed.
    call(connections, Calls.PATIENCE_S + 1, INTERVAL_S)

    for connection in connections:
        connection.close()
    nodes.regain(leader)
    return {
        kind: [(end - start, ok) for connection in group for start, end, ok in connection.done if end >= began]
        for kind, group in by_kind.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--timing", choices=("lan", "wan"), default="lan")
    options = parser.parse_args()
    if options.timing == "wan":
        Calls.PATIENCE_S = 12.0
    own_network()

    with stage(3, ("--timing", options.timing)) as nodes:
        manifest = pathlib.Path(nodes.data) / "nodectl.toml"
        manifest.write_text('app = "load"\nimage = "shop:1"\n[process.web]\ncount = 0\nport = 8080\n')
        nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
        nodes.at("node-1", "deploy", "-f", str(manifest))
        rounds = [lose_leader(nodes) for _ in range(options.kills)]

    print(machine())
    for kind in KINDS:
        slowest = [max(seconds for seconds, _ in calls[kind]) for calls in rounds]
        results = [ok for calls in rounds for _, ok in calls[kind]]
        print(
            f"{kind:14} slowest call: median {statistics.median(slowest):.2f} s, maximum {max(slowest):.2f} s; "
            f"{results.count(False)} of {len(results)} failed"
        )


if __name__ == "__main__":
    main()
