#!/usr/bin/env python3
"""The proxy's CPU time for a request, with no blocked clients and with 10,000, and the time to block them.

The route redirects, so that no app's time hides the cost of the lookup. Rounds alternate. Needs root and wrk.

  bench/blocks.py [--rounds 5] [--seconds 2]
"""

import argparse
import ipaddress
import random
import re
import time
from pathlib import Path

from common import busybox_archive, machine, median, need, nodectl, own_network, run

MANIFEST = 'app = "shop"\nimage = "shop:1"\n[[route]]\nhost = "shop.test"\nredirect = "http://other.test"\n'


def networks(count: int) -> list[str]:
    """Networks of 17 prefix lengths, on both sides of the client's address 127.0.0.1."""
    generator = random.Random(1)
    found: set[str] = set()
    while len(found) < count:
        address = generator.randrange(1 << 24, 224 << 24)
        network = ipaddress.ip_network((address, generator.randint(16, 32)), strict=False)
        if not network.is_loopback:
            found.add(str(network))
    return sorted(found)


def proxy_cpu_ns(node: int) -> int:
    tasks = Path(f"/proc/{node}/task").iterdir()
    children = [child for task in tasks for child in (task / "children").read_text().split()]
    proxy = next(child for child in children if b"proxy" in Path(f"/proc/{child}/cmdline").read_bytes())
    return sum(int((task / "schedstat").read_text().split()[0]) for task in Path(f"/proc/{proxy}/task").iterdir())


def microseconds_per_request(node: int, seconds: int) -> float:
    before = proxy_cpu_ns(node)
    report = run("wrk", "-t1", "-c16", f"-d{seconds}s", "-H", "Host: shop.test", "http://127.0.0.1:8080/")
    requests = re.search(r"(\d+) requests in", report)
    assert requests and "Non-2xx" not in report, report
    return (proxy_cpu_ns(node) - before) / 1000 / int(requests[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=2)
    arguments = parser.parse_args()
    need("wrk")
    own_network()

    blocked = networks(10_000)
    without, with_list, commands = [], [], []
    with nodectl() as (client, node, data):
        client("image", "load", busybox_archive(f"{data}/image.tar"))
        Path(f"{data}/shop.toml").write_text(MANIFEST)
        client("deploy", "-f", f"{data}/shop.toml")
        for _ in range(arguments.rounds):
            without.append(microseconds_per_request(node.pid, arguments.seconds))
            began = time.monotonic()
            client("ingress", "block", "add", "-a", "shop", *blocked)
            commands.append(time.monotonic() - began)
            with_list.append(microseconds_per_request(node.pid, arguments.seconds))
            client("ingress", "block", "rm", "-a", "shop", *blocked)

    print(machine())
    for name, values in [("no entries", without), ("10,000 entries", with_list)]:
        print(f"{name}: {median(values):.2f} µs per request ({min(values):.2f} to {max(values):.2f})")
    print(f"blocking 10,000 networks: {median(commands):.2f} s")


if __name__ == "__main__":
    main()
