#!/usr/bin/env python3
"""Runs the measurements on one commit, one after the other. docs/benchmarks.md has the main results.

It builds the `release` profile, unless --binary names a program. Each measurement's output is kept in
target/bench/COMMIT/NAME.txt. A second run repeats only those that did not finish. Needs root, an idle machine, and
the programs that each script names; one that lacks a program fails, and the others still run.
"""

import argparse
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RELEASE = ROOT / "target/release"

MEASUREMENTS = {
    "proxy": "bench/deployed.py --rounds 7",
    "proxy-hop": "bench/proxy.py --hop --seconds 2 --program {binary}",
    "sites": "bench/sites.py",
    "blocks": "bench/blocks.py",
    "certificates": "bench/certificates.py",
    "memory": "bench/memory.py",
    "writes-1": "bench/writes.py",
    "writes-3": "bench/writes.py --members 3",
    "failover": "bench/failover.py --kills 10",
    "failover-silent": "bench/failover.py --kills 10 --silent",
    "failover-mix": "bench/failover_mix.py",
    "loss": "bench/loss.py --silent",
    "registry": "bench/registry.py",
    "pull": "bench/pull.py --megabytes 300",
    "build": "bench/build.py --rounds 3",
    "dev": "bench/dev.py",
    "small_change": "bench/small_change.py",
    "git-push": "bench/git_push.py",
    "forge": "bench/forge.py",
    "deploy": "bench/deploy.py",
    "deploys": "bench/deploys.py --deploys 100",
    "deploys-kill": "bench/deploys.py --deploys 60 --kill --no-nginx",
    "gate": "bench/gate.py --nodes 3 --seconds 10",
    "traffic": "bench/traffic.py",
    "uploads": "bench/uploads.py",
    "zones": "bench/zones.py",
    "apply": "bench/apply.py",
    "jobs": "bench/jobs.py --runs 15",
    "autoscale": "bench/autoscale.py --quick",
    "dashboard": "bench/dashboard.py --changes 30",
    "dashboard-pages": "bench/dashboard_pages.py",
    "tenants": "bench/tenants.py",
    "backup": "bench/backup.py",
    "chores": "bench/chores.py",
    "volume_move": "bench/volume_move.py",
    "volume_move-large": "bench/volume_move.py --megabytes 5000",
    "standby": "bench/standby.py",
    "restore": "bench/restore.py",
    "logs": "bench/logs.py --megabytes 500",
    "why": "bench/why.py",
    "database-failover": "bench/database_failover.py --rounds 3",
    "valkey-failover": "bench/valkey_failover.py --rounds 3",
    "database-speed": "bench/database_speed.py --rounds 3 --seconds 1 --scale 2 --requests 30000",
    "database-copies": "bench/database_copies.py --megabytes 500",
    "node-add": "bench/node_add.py",
    "dns": "bench/dns.py",
    "floating": "bench/floating.py",
    "runtime": "bench/runtime.py",
    "churn": "bench/churn.py --containers 1000",
    "bombs": "bench/bombs.py --seconds 2 --console",
    "plan": "bench/plan.py",
    "streams": "bench/streams.py --changes 6",
    "fleet": "bench/fleet.py --nodes 50 --instances 250 zone-loss",
    "fleet-node": "bench/fleet.py crowded-deploy server-off full-node",
    "state-size": "bench/state_size.py",
    "simulator": "cargo test --locked --release --test sim thousands_of_apps -- --ignored --nocapture",
    "stability": "bench/stability.py",
    "history": "bench/history.py",
    "idle": "bench/idle.py",
    "soak": "bench/soak.py",
}


def describe_commit() -> str:
    command = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    return subprocess.check_output(command, cwd=ROOT, text=True).strip()


def measure(name: str, binary: Path, results: Path) -> bool:
    """Returns whether the measurement finished. Only then does its output get the final name."""
    command = [word.format(binary=binary) for word in shlex.split(MEASUREMENTS[name])]
    unfinished = results / f"{name}.failed"
    begun = time.monotonic()
    print(f"== {name}: {MEASUREMENTS[name]}", flush=True)

    with unfinished.open("w") as output:
        status = subprocess.call(
            command,
            cwd=ROOT,
            env={**os.environ, "NODECTL": str(binary), "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )

    print(unfinished.read_text(errors="replace"), end="")
    print(f"== {name}: exit status {status} after {time.monotonic() - begun:.0f} s\n", flush=True)
    if status == 0:
        unfinished.rename(results / f"{name}.txt")
    return status == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"repeat these: {', '.join(MEASUREMENTS)}")
    parser.add_argument("--binary", type=Path)
    args = parser.parse_args()
    if unknown := [name for name in args.names if name not in MEASUREMENTS]:
        parser.error(f"no such measurement: {', '.join(unknown)}")

    if args.binary is None:
        subprocess.run(["cargo", "build", "--locked", "--release", "--bins", "--examples"], cwd=ROOT, check=True)
    binary = (args.binary or RELEASE / "nodectl").resolve()
    results = ROOT / "target/bench" / describe_commit()
    results.mkdir(parents=True, exist_ok=True)

    names = args.names or [name for name in MEASUREMENTS if not (results / f"{name}.txt").exists()]
    failed = [name for name in names if not measure(name, binary, results)]
    print(f"results are in {results.relative_to(ROOT)}")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
