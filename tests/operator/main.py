#!/usr/bin/env -S python3 -B
"""A seeded random operator: it uses a real node through the CLI and git, and checks each step against a model.

    seed ─ generate.py ─▶ steps ─┬─ model.py ──▶ expected pages ─┬─ checks.py ─▶ failure ─ shrink.py ─▶ report
                                 └─ driver.py ─▶ node ─▶ pages ──┘

With --overlap, two clients use three nodes at once: see `overlap_trial.py`.

`failure.py` lists the invariants. NODECTL names the binary (default: target/debug/nodectl). Needs root, git, ssh
and a static busybox.
"""

import argparse
import itertools
import os
import sys
import textwrap
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import overlap_rounds
import overlap_trial
import trial
from failure import Rule
from generate import generate
from shrink import shrink
from steps import FEATURES, SLOW_VERBS, VERBS, Step, parse

ROOT = Path(__file__).resolve().parents[2]
# Together they use every verb but the slow ones, and take about two minutes on two cores.
FIXED_SEEDS = [7, 40, 96, 284, 285]
STEPS = 35
ROUNDS = 10


def main() -> None:
    options = parse_arguments()
    binary = Path(os.environ.get("NODECTL", ROOT / "target/debug/nodectl"))
    if options.overlap:
        sys.exit(run_overlaps(binary.resolve(strict=True), options))
    run = partial(trial.run, binary.resolve(strict=True))

    has_failed = False
    for name, steps in step_lists(options):
        start = time.monotonic()
        failure = run(steps)
        print_verdict(name, start, failure)
        if failure:
            has_failed = True
            shortest, is_minimal = shrink(failure, run, options.shrink)
            if options.shrink:
                report(shortest, "the shortest list" + " found" * (not is_minimal))
    sys.exit(has_failed)


def run_overlaps(binary: Path, options: argparse.Namespace) -> bool:
    """Returns whether any has failed. The outcome depends on timing, so failures are not shrunk."""
    count = options.steps or ROUNDS
    seeds = new_seeds(options) if options.minutes else options.seeds or [1]
    generated = ((f"seed {it}", overlap_rounds.generate(it, count)) for it in seeds)
    replayed = [(str(path), path.read_text()) for path in options.replay or []]

    has_failed = False
    for name, rounds in replayed or generated:
        start = time.monotonic()
        failure = trial.run_isolated(binary, overlap_trial.__file__, rounds)
        print_verdict(name, start, failure)
        has_failed |= failure is not None
    return has_failed


def print_verdict(name: str, start: float, failure: trial.Failure | None) -> None:
    verdict = "FAILED" if failure else "ok"
    print(f"{name}: {verdict} after {time.monotonic() - start:.0f} s", flush=True)
    if failure:
        report(failure, "the first failure")


def new_seeds(options: argparse.Namespace) -> Iterator[int]:
    deadline = time.monotonic() + options.minutes * 60
    seeds = itertools.count(options.seeds[0] if options.seeds else int(time.time()))
    return itertools.takewhile(lambda _: time.monotonic() < deadline, seeds)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("seeds", nargs="*", type=int, help="default: the fixed seeds of CI")
    add("--minutes", type=float, help="run new seeds for this long")
    add("--overlap", action="store_true", help="three nodes and two clients at once")
    add("--replay", type=Path, nargs="+", help="run lists of steps from a report")
    add("--steps", type=int, help="the number of steps for each seed")
    add("--shrink", type=int, default=100, help="the most trials for each failure")
    add(
        "--without",
        nargs="+",
        default=[],
        choices=[*FEATURES, *VERBS],
        metavar="VERB",
        help="leave out these verbs or features of steps.py",
    )
    return parser.parse_args()


def step_lists(options: argparse.Namespace) -> Iterator[tuple[str, list[Step]]]:
    def of_seed(seed: int) -> tuple[str, list[Step]]:
        return f"seed {seed}", generate(seed, options.steps or STEPS, options.without)

    if options.replay:
        yield from ((str(path), parse(path.read_text())) for path in options.replay)
    elif options.minutes:
        yield from map(of_seed, new_seeds(options))
    elif options.seeds or options.without or options.steps:
        yield from map(of_seed, options.seeds or FIXED_SEEDS)
    else:
        lists = [of_seed(seed) for seed in FIXED_SEEDS]
        used = {step.verb for _, steps in lists for step in steps}
        unused = set(VERBS) - SLOW_VERBS - used
        if unused:
            sys.exit(f"the fixed seeds never use {sorted(unused)}: choose others")
        yield from lists


def report(failure: trial.Failure, title: str) -> None:
    """The output is valid input for --replay."""
    log = "\n".join(failure.node_log.splitlines()[-10:])
    print(f"# {title}:\n{failure.script}# violated: {Rule[failure.rule].value}")
    print(textwrap.indent(failure.detail, "#   "))
    print(f"# the end of the node's log:\n{textwrap.indent(log, '#   ')}\n", flush=True)


if __name__ == "__main__":
    main()
