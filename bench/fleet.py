#!/usr/bin/env python3
"""Runs up to 100 real nodes on one host, and compares their costs with targets.

Each scenario builds a cluster with default timing and prints its result as JSON. CPU is that of the node processes and
their proxies. Bytes include Ethernet headers. If `host_busy` is near 1, trust bytes and counts, but not times.
The exit status is 1 if a scenario could not finish, but not if it missed its target.
Needs root. Debian: busybox-static iproute2.

  cargo build --release && bench/fleet.py [--binary FILE] [SCENARIO...]
  bench/fleet.py --nodes 5 --servers 3 --instances 20 --neighbours 10 --apps 20 --seconds 5 --rounds 1    # a short check"""

import argparse
import json
import os
import random
import signal
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from common import machine, need, own_network
from fleet_lab import (
    NODES_MAX,
    Failure,
    Fleet,
    Json,
    Machine,
    Metrics,
    boot,
    open_fleet,
    power_off,
)

CLIENTS = 4
PAUSE_S = 2  # About as long as the measurement of one deploy.


@dataclass
class Size:
    nodes: int
    servers: int
    instances: int
    neighbours: int
    apps: int
    seconds: int
    rounds: int


def zone_loss(size: Size) -> Json:
    """Prints the fleet's idle costs. The fleet then survives the silent loss of the leader's zone."""
    with open_fleet(size.nodes, size.servers) as fleet:
        fleet.fill(size.instances, per_app=max(5, size.nodes // 4))
        report("idle-fleet", idle_costs(fleet, size))

        earlier = fleet.times_marked_down()
        zone = fleet.leader().zone
        survivors = [each for each in fleet.machines if each.zone != zone]
        with clients(fleet, survivors) as outcomes:
            power_off([each for each in fleet.machines if each.zone == zone])
            recovery_s = fleet.wait_for_instances()

        marked_down = fleet.times_marked_down() - earlier
        false_deaths = sum(marked_down[each.name] for each in survivors)
    return {
        "recovery_s": recovery_s,
        "responses": Counter(status for status, _ in outcomes),
        "slowest_request_s": max(seconds for _, seconds in outcomes),
        "false_deaths": false_deaths,
        "meets_target": all(status == "200" for status, _ in outcomes) and false_deaths == 0,
    }


def idle_costs(fleet: Fleet, size: Size) -> Json:
    """100 nodes idle within one core, and the median worker sends and receives at most 5 kB/s each."""
    earlier = fleet.times_marked_down().total()
    rates = idle_rates(fleet, size)
    cores = sum(each["cpu_ms"] for each in rates.values()) / 1000
    sent = statistics.median(rates[worker]["sent_kb"] for worker in fleet.workers)
    received = statistics.median(rates[worker]["received_kb"] for worker in fleet.workers)
    return {
        "nodes_with_instances": len(set(fleet.ready_instances().values())),
        "idle_cores": cores,
        "leader_cores": rates[fleet.leader()]["cpu_ms"] / 1000,
        "worker_cores": statistics.median(rates[worker]["cpu_ms"] for worker in fleet.workers) / 1000,
        "sent_kb_per_s": sent,
        "received_kb_per_s": received,
        "marked_down_during_setup": earlier,
        "false_deaths": fleet.times_marked_down().total() - earlier,
        "meets_target": cores <= size.nodes / 100 and max(sent, received) <= 5,
    }


def crowded_deploy(size: Size) -> Json:
    """Beside idle neighbours, replacing five instances takes at most 1.5 times the CPU that it takes alone."""
    with open_fleet(1, 1) as fleet:
        fleet.deploy("shop", 5)
        alone = deploy_costs(fleet, size, 5)[fleet.machines[0]]["cpu_ms"]
        fleet.fill(size.neighbours)
        crowded = deploy_costs(fleet, size, 5)[fleet.machines[0]]["cpu_ms"]
    return {"alone_cpu_ms": alone, "crowded_cpu_ms": crowded, "meets_target": crowded <= 1.5 * alone}


def many_apps(size: Size) -> Json:
    """Beside many sleeping apps, a deploy costs at most 1.5 times as much as beside ten, and twice a worker's CPU."""
    with open_fleet(5, 3) as fleet:
        fleet.deploy("shop", 3)
        fleet.fill_with_sleepers(10)
        few = change_costs(fleet, size)
        fleet.fill_with_sleepers(size.apps)
        many = change_costs(fleet, size)

    limits = {"server_written_kb": 1.5, "proxy_cpu_ms": 1.5, "worker_cpu_ms": 2}
    return {
        **{f"few_{key}": value for key, value in few.items()},
        **{f"many_{key}": value for key, value in many.items()},
        "meets_target": all(many[key] <= factor * few[key] for key, factor in limits.items()),
    }


def change_costs(fleet: Fleet, size: Size) -> Metrics:
    """The costs of replacing three instances, as means over the machines that bear them."""
    costs = deploy_costs(fleet, size, 3)
    return {
        "server_written_kb": statistics.mean(costs[server]["written_kb"] for server in fleet.servers),
        "server_cpu_ms": statistics.mean(costs[server]["node_cpu_ms"] for server in fleet.servers),
        "proxy_cpu_ms": statistics.mean(each["proxy_cpu_ms"] for each in costs.values()),
        "worker_cpu_ms": statistics.mean(costs[worker]["node_cpu_ms"] for worker in fleet.workers),
    }


def server_off(size: Size) -> Json:
    """With any one server off, a deploy to two workers takes at most 1.5 times as long."""
    with open_fleet(size.servers + 2, size.servers) as fleet:

        def deploy_s(rounds: int) -> float:
            return statistics.median(fleet.deploy("shop", 4, 'where.kind = "worker"') for _ in range(rounds))

        deploy_s(1)  # The first deploy copies the image, and replaces nothing.
        healthy = deploy_s(size.rounds)
        slowest = 0.0
        for server in fleet.servers:
            power_off([server])
            fleet.wait_for_nodes()
            slowest = max(slowest, deploy_s(size.rounds))
            boot([server])
            fleet.wait_for_nodes()
    return {"healthy_s": healthy, "slowest_s": slowest, "meets_target": slowest <= 1.5 * healthy}


def full_node(size: Size) -> Json:
    """One node with all the instances idles within a tenth of a core."""
    with open_fleet(1, 1) as fleet:
        fleet.fill(size.instances)
        cores = idle_rates(fleet, size)[fleet.machines[0]]["cpu_ms"] / 1000
    return {"idle_cores": cores, "meets_target": cores <= 0.1}


SCENARIOS: dict[str, Callable[[Size], Json]] = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (zone_loss, crowded_deploy, many_apps, server_off, full_node)
}


def idle_rates(fleet: Fleet, size: Size) -> dict[Machine, Metrics]:
    """The growth of each machine's counters in one second, after the fleet has settled."""
    time.sleep(size.seconds / 2)
    growth, seconds = growth_during(fleet, lambda: time.sleep(size.seconds))
    return {each: {key: value / seconds for key, value in grown.items()} for each, grown in growth.items()}


def deploy_costs(fleet: Fleet, size: Size, instances: int) -> dict[Machine, Metrics]:
    """The growth of each machine's counters during a deploy, beyond their growth when it is idle.

    Both are medians, because a few intervals include the writes of the history, which grow with the apps."""

    def deploy() -> None:
        fleet.deploy("shop", instances)
        time.sleep(1)  # The last old container is still being removed.

    time.sleep(size.seconds / 2)
    pauses = [growth_during(fleet, lambda: time.sleep(PAUSE_S)) for _ in range(1 + size.seconds // PAUSE_S)]
    deploys = [growth_during(fleet, deploy) for _ in range(size.rounds)]

    def cost(each: Machine, key: str) -> float:
        idle_rate = statistics.median(growth[each][key] / seconds for growth, seconds in pauses)
        return statistics.median(growth[each][key] - idle_rate * seconds for growth, seconds in deploys)

    return {each: {key: cost(each, key) for key in keys} for each, keys in deploys[0][0].items()}


def growth_during(fleet: Fleet, work: Callable[[], None]) -> tuple[dict[Machine, Metrics], float]:
    """The growth of each machine's counters, and the seconds that `work` took."""
    started = time.monotonic()
    before = {each: each.counters() for each in fleet.machines}
    work()
    seconds = time.monotonic() - started

    growth = {}
    for each, old in before.items():
        new = each.counters()
        growth[each] = {key: new[key] - old[key] for key in new}
    return growth, seconds


@contextmanager
def clients(fleet: Fleet, entries: list[Machine]) -> Iterator[list[tuple[str, float]]]:
    """Requests random apps from random `entries`, about 20 times a second. Yields their statuses and seconds."""
    outcomes: list[tuple[str, float]] = []
    finished = threading.Event()

    def send_requests() -> None:
        while not finished.wait(0.2):
            started = time.monotonic()
            status = random.choice(entries).request(random.choice(list(fleet.counts)))
            outcomes.append((status, time.monotonic() - started))

    with ThreadPoolExecutor(CLIENTS) as pool:
        tasks = [pool.submit(send_requests) for _ in range(CLIENTS)]
        try:
            time.sleep(2)  # Some proxies then have connections to their peers.
            yield outcomes
        finally:
            finished.set()
    for task in tasks:
        task.result()


def host_idle_s() -> float:
    idle, waiting = Path("/proc/stat").read_text().split()[4:6]
    return (int(idle) + int(waiting)) / os.sysconf("SC_CLK_TCK") / (os.cpu_count() or 1)


def measure(name: str, size: Size) -> bool:
    """Prints the scenario's result, and returns whether it finished."""
    idle_before = host_idle_s()
    started = time.monotonic()
    try:
        result = SCENARIOS[name](size)
    except Failure as failure:
        result = {"failure": str(failure)}

    result["host_busy"] = 1 - (host_idle_s() - idle_before) / (time.monotonic() - started)
    report(name, result)
    return "failure" not in result


def report(name: str, result: Json) -> None:
    rounded = {key: round(value, 3) if isinstance(value, float) else value for key, value in result.items()}
    print(json.dumps({"scenario": name, **rounded}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog="\n".join(f"{name:16}{scenario.__doc__}" for name, scenario in SCENARIOS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="SCENARIO", help="default: all")
    parser.add_argument("--nodes", type=int, default=100, help="for zone-loss")
    parser.add_argument("--servers", type=int, default=5, choices=(3, 5))
    parser.add_argument("--instances", type=int, default=500)
    parser.add_argument("--neighbours", type=int, default=300, help="the idle instances of crowded-deploy")
    parser.add_argument("--apps", type=int, default=1000, help="the sleeping apps of many-apps")
    parser.add_argument("--seconds", type=int, default=30, help="the length of an idle measurement")
    parser.add_argument("--rounds", type=int, default=5, help="the deploys in one measurement")
    options = vars(parser.parse_args())
    names = options.pop("names") or list(SCENARIOS)
    size = Size(**options)

    if unknown := [name for name in names if name not in SCENARIOS]:
        parser.error(f"no such scenario: {', '.join(unknown)}")
    if not size.servers < size.nodes <= NODES_MAX:
        parser.error(f"--nodes must be from {size.servers + 1} to {NODES_MAX}")
    if min(options.values()) < 1:
        parser.error("all numbers must be at least 1")

    need("busybox", "ip", "nsenter", "unshare")
    own_network()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    print(json.dumps({"host": machine(), **options}, ensure_ascii=False), flush=True)
    failed = [name for name in names if not measure(name, size)]
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
