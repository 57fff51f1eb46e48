#!/usr/bin/env python3
"""Time from fresh machines to a served app: `node add`, then `deploy`.

The machines are network namespaces with a real sshd (tests/ssh/lab). For comparison, the time of
only copying the binary to them with scp. --binary FILE selects nodectl. Debian: openssh-server sudo.
"""

import argparse
import json
import os
import subprocess
import sys
import time

from common import NODECTL, ROOT, answers, machine, need, run, until


def timed(*command: str) -> float:
    start = time.monotonic()
    run("as_user", *command)
    return time.monotonic() - start


def copy_with_scp(hosts: list[str]) -> float:
    binary, start = f"{os.environ['LAB']}/nodectl", time.monotonic()
    copies = [subprocess.Popen(["as_user", "scp", "-qC", binary, f"root@{host}:/usr/local/copy"]) for host in hosts]
    if any(copy.wait() != 0 for copy in copies):
        sys.exit("scp failed")
    return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--machines", type=int, default=3, choices=range(1, 10))
    count = parser.parse_args().machines
    if "LAB" not in os.environ:
        need("sshd", "sudo")
        lab = str(ROOT / "tests/ssh/lab")
        os.execv(lab, [lab, NODECTL, str(count), sys.executable, *sys.argv])

    hosts = [f"10.99.0.1{number}" for number in range(1, count + 1)]
    copy = copy_with_scp(hosts)
    add = timed("nodectl", "node", "add", *(f"op@{host}" for host in hosts))
    deploy = timed("nodectl", "deploy", "site")
    deploy += until("every node serves", lambda: all(answers(f"{host}:80", "site.localhost") for host in hosts))

    nodes = json.loads(run("as_user", "nodectl", "node", "ls", "-o", "json"))["nodes"]
    if len(nodes) != count:
        sys.exit(f"the cluster has {len(nodes)} nodes, not {count}")

    print(f"{machine()}; {count} machines; a binary of {os.path.getsize(NODECTL) / 1e6:.0f} MB")
    print(f"node add {add:.1f} s (scp alone: {copy:.1f} s), deploy {deploy:.1f} s, together {add + deploy:.1f} s")


if __name__ == "__main__":
    main()
