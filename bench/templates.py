#!/usr/bin/env python3
"""Counts the templates of a catalogue that become a project with a URL and lose nothing, and those that would store
a password unencrypted. A node converts each one, as it does before a deploy, and searches the result for passwords.

One template of this script's own is really deployed, and the node's files are searched for its password. That covers
the project's record and its secrets, which all templates store alike. No image is pulled.
Needs root and busybox-static.

usage: templates.py [--binary FILE] DIR..."""

import collections
import json
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Callable
from typing import Any

import common

Client = Callable[..., str]

READY = "URL, nothing lost"
CLEAR = "stores a password unencrypted"

PLAIN_VALUE = "a-value-that-is-no-secret"
SETTINGS = """
variables.pw = "${password:32}"
config.env = ["PW=${pw}"]
config.mounts = [{ filePath = "a.conf", content = "password ${pw}" }]
"""
SERVICES = {
    "sealed": {
        "image": "shop:1",
        "command": ["sh", "-c", "sleep 3600", "$PW"],
        "environment": {"PW": "$PW", "PLAIN": PLAIN_VALUE},
        "healthcheck": {"test": ["CMD", "true", "$PW"], "interval": "1s"},
        "volumes": ["../files/a.conf:/a.conf:ro"],
        "stop_grace_period": "1s",
    },
    "leaking": {"image": "shop:1", "working_dir": "/$PW"},
}


def classify(summary: dict[str, Any]) -> tuple[str, list[str]]:
    """The template's verdict, and its reasons."""
    losses = [warning for warning in summary["warnings"] if CLEAR not in warning]
    if any(variable["required"] for variable in summary["variables"]):
        return "needs a value", summary["refusals"]
    if summary["refusals"]:
        return "refused", summary["refusals"] + losses
    if not any(service["urls"] for service in summary["services"]):
        return "no URL", losses
    if losses:
        return "URL, with a reported loss", losses
    return READY, []


def add_own_templates(client: Client) -> None:
    with tempfile.TemporaryDirectory() as root:
        for name, service in SERVICES.items():
            directory = pathlib.Path(root, name)
            directory.mkdir()
            (directory / "template.toml").write_text(SETTINGS)
            (directory / "docker-compose.yml").write_text(json.dumps({"services": {"app": service}}))
        client("template", "add", root, "--name", "own")
        client("image", "load", common.busybox_archive(f"{root}/shop.tar"))


def files_with(text: str, data: str) -> list[str]:
    """Leaves out other filesystems, such as a container's secrets in memory."""
    command = ["find", ".", "-xdev", "-type", "f", "-exec", "grep", "-lsF", text, "{}", "+"]
    return subprocess.run(command, cwd=data, text=True, stdout=subprocess.PIPE, check=False).stdout.splitlines()


def search_deployed(client: Client, data: str) -> list[str]:
    """The node's files that have the password of a running project."""
    client("deploy", "--template", "own/sealed", "--yes")
    password = client("exec", "-a", "sealed-app", "--", "sh", "-c", "echo $PW").strip()
    if len(password) != 32 or not files_with(PLAIN_VALUE, data):
        sys.exit("the search is unreliable: the app has no password, or a plain variable was not found")
    found = files_with(password, data)
    client("project", "rm", "sealed", "--yes")
    return found


def measure(client: Client) -> tuple[collections.Counter[str], int]:
    """The verdicts on the node's templates, and the number with an unencrypted password."""
    counts: collections.Counter[str] = collections.Counter()
    clear = 0
    for template in json.loads(client("template", "ls", "-o", "json"))["templates"]:
        summary = json.loads(client("template", "show", template["name"], "-o", "json"))
        verdict, reasons = classify(summary)
        counts[verdict] += 1
        if verdict != READY:
            print(f"{verdict}: {template['name']}: {'; '.join(reasons)}")

        places = [warning for warning in summary["warnings"] if CLEAR in warning]
        if places:
            clear += 1
            print(f"password: {template['name']}: {'; '.join(places)}")
    return counts, clear


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    common.own_network()

    results = []
    with common.nodectl() as (client, _, data):
        add_own_templates(client)
        finds_passwords = CLEAR in client("template", "show", "own/leaking", "-o", "json")
        stored = search_deployed(client, data)
        client("template", "rm", "own")

        client("ingress", "set", "--domain", "apps.test")
        for source in sys.argv[1:]:
            catalog = json.loads(client("template", "add", source, "--name", "bench", "-o", "json"))
            results.append((catalog, *measure(client)))
            client("template", "rm", "bench")

    for catalog, counts, clear in results:
        print(f"\n{catalog['source']} {catalog['commit']}: {counts.total()} templates")
        for verdict, count in counts.most_common():
            print(f"{count:6} {count / counts.total():6.1%}  {verdict}")
        print(f"with an unencrypted password: {clear if finds_passwords else 'this binary does not report them'}")
    print(f"\nfiles of the node with a running project's password: {', '.join(stored) or 'none'}")


if __name__ == "__main__":
    main()
