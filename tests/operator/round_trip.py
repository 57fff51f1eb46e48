#!/usr/bin/env -S python3 -B
"""Exports clusters that the random operator has made. The arguments are seeds; NODECTL names the binary.

Applying the export to the same cluster must write nothing. Applying it to an empty cluster that has the images and
secrets must give the same export, and the pages of the operator's model.
"""

import json
import os
import shutil
import sys
import tempfile
import tomllib
from pathlib import Path

import trial
from checks import check_secrets, check_step, read_page
from driver import Driver
from failure import Rule, Violation
from generate import generate
from main import FIXED_SEEDS, ROOT, STEPS, report
from model import Prediction, predict_all
from node import Node
from state import MAIL_KEY, Page, State

CLUSTER_FILE = "nodectl-cluster.toml"


def export(node: Node, directory: str) -> dict[str, str]:
    node.run("nodectl", "cluster", "export", directory, "--with-values")
    return read_files(Path(directory))


def read_files(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir()}


def images(files: dict[str, str]) -> dict[str, str]:
    """By app."""
    manifests = [tomllib.loads(it) for name, it in files.items() if name != CLUSTER_FILE]
    return {manifest["app"]: manifest["image"] for manifest in manifests}


def without_data(page: Page | None) -> Page:
    return {name: value for name, value in (page or {}).items() if name.count("/") < 2}


def expect(subject: str, actual: object, expected: object) -> None:
    if actual != expected:
        raise Violation(Rule.KEPT, f"{subject}: {actual}\nexpected: {expected}")


def make_original(node: Node, predictions: list[Prediction], shared: Path) -> None:
    driver = Driver(node)
    for prediction in predictions:
        node.output = ""
        driver.perform(prediction)
        check_step(node, prediction)

    files = export(node, str(shared / "export"))
    check_secrets(predictions[-1].after.secrets, "".join(files.values()))
    audit = node.run("nodectl", "audit")
    node.run("nodectl", "apply", shared / "export", "--check")
    node.run("nodectl", "apply", shared / "export")
    expect("the audit log", node.run("nodectl", "audit"), audit)
    expect("the second export", export(node, "again"), files)

    for app, image in images(files).items():
        node.run("nodectl", "image", "save", image, "-o", shared / f"{app}.tar")


def make_copy(node: Node, state: State, shared: Path) -> None:
    files = read_files(shared / "export")
    node.run("nodectl", "secret", "set", "mail-key", stdin=MAIL_KEY)
    for app, image in images(files).items():
        node.run("nodectl", "image", "load", shared / f"{app}.tar", "--name", image.split("@")[0])
        for name, variable in state.apps[app].variables.items():
            if variable.is_secret:
                node.run("nodectl", "secret", "set", name, "-a", app, stdin=variable.value)

    # A store belongs to one cluster.
    old_store = tomllib.loads(files[CLUSTER_FILE])["backups"]["store"]
    files[CLUSTER_FILE] = files[CLUSTER_FILE].replace(old_store, str(Path("store").resolve()))
    shutil.copytree(shared / "export", "export")
    Path("export", CLUSTER_FILE).write_text(files[CLUSTER_FILE])

    node.run("nodectl", "apply", "export")
    expect("the copy's export", export(node, "again"), files)
    for host, page in state.pages().items():
        is_preview = host.endswith(("-try.localhost", "-pr-1.localhost"))
        expected = {} if is_preview else without_data(page)
        expect(host, without_data(read_page(node, host)), expected)


def run_inside(task: str) -> trial.Failure | None:
    seed, half, shared = json.loads(task)
    predictions = list(predict_all(generate(seed, STEPS, [])))
    node = Node()
    try:
        if half == "original":
            make_original(node, predictions, Path(shared))
        else:
            make_copy(node, predictions[-1].after, Path(shared))
    except Violation as error:
        script = "".join(f"# {command}\n" for command in node.commands)
        return trial.Failure(error.rule.name, str(error), script, node.log.read_text())
    return None


def main() -> None:
    binary = Path(os.environ.get("NODECTL", ROOT / "target/debug/nodectl")).resolve()
    has_failed = False
    for seed in map(int, sys.argv[1:]) if sys.argv[1:] else FIXED_SEEDS:
        with tempfile.TemporaryDirectory(prefix="round-trip-") as shared:
            for half in ["original", "copy"]:
                failure = trial.run_isolated(binary, __file__, json.dumps([seed, half, shared]))
                print(f"seed {seed}, {half}: {'FAILED' if failure else 'ok'}", flush=True)
                if failure:
                    report(failure, "the commands")
                    has_failed = True
                    break
    sys.exit(has_failed)


if __name__ == "__main__":
    # `run_isolated` starts this file again, as the first process of its namespace.
    if os.getpid() == 1:
        trial.serve(run_inside)
    else:
        main()
