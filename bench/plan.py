#!/usr/bin/env python3
"""The scheduler alone: 100,000 instances on 5,000 nodes in 3 zones, with and without constraints,
by processor time, in memory. Nothing is started and no disk is touched; what others publish as
placements a second mostly started containers, so no ratio is printed.

  cargo build --release --example plan_bench && bench/plan.py"""

import os, pathlib, re, subprocess, sys

ROOT = pathlib.Path(__file__).resolve().parent.parent
PROGRAM = os.environ.get("PLAN_BENCH", str(ROOT / "target/release/examples/plan_bench"))
if not os.path.exists(PROGRAM):
    sys.exit(f"{PROGRAM} is not there: cargo build --release --example plan_bench")

out = subprocess.run([PROGRAM, *sys.argv[1:]], text=True, capture_output=True, check=True).stdout
print(out, end="")

rate = int(re.search(r"^constraints: \d+ placements, (\d+)/s planned", out, re.M)[1])
worst = max(float(ms) for ms in re.findall(r"^one app changed .*, ([\d.]+) ms$", out, re.M))
for what, holds in [
    (f"placements a CPU second, with constraints: {rate:,} (wanted >= 100,000)", rate >= 100_000),
    (f"one changed app planned anew: {worst} ms (wanted < 10 ms)", worst < 10),
]:
    print(("met:    " if holds else "missed: ") + what)
