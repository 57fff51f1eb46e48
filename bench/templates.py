#!/usr/bin/env python3
"""Counts the templates of a catalogue that become a project with a URL and need no value from the user.
A node converts each one, as it does before a deploy. No image is pulled or started. Needs root.

usage: templates.py [--binary FILE] GIT_URL|DIR..."""

import collections
import json
import sys
from typing import Any

import common

READY = "URL, nothing lost"


def classify(summary: dict[str, Any]) -> tuple[str, list[str]]:
    """The template's verdict, and its reasons."""
    if any(variable["required"] for variable in summary["variables"]):
        return "needs a value", summary["refusals"]
    if summary["refusals"]:
        return "refused", summary["refusals"]
    if not any(service["urls"] for service in summary["services"]):
        return "no URL", summary["warnings"]
    if summary["warnings"]:
        return "URL, with a reported loss", summary["warnings"]
    return READY, []


def main() -> None:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    common.own_network()

    results = []
    with common.nodectl() as (client, _, _):
        client("ingress", "set", "--domain", "apps.test")
        for source in sys.argv[1:]:
            catalog = json.loads(client("template", "add", source, "--name", "bench", "-o", "json"))
            counts: collections.Counter[str] = collections.Counter()
            for template in json.loads(client("template", "ls", "-o", "json"))["templates"]:
                summary = json.loads(client("template", "show", template["name"], "-o", "json"))
                verdict, reasons = classify(summary)
                counts[verdict] += 1
                if verdict != READY:
                    print(f"{verdict}: {template['name']}: {'; '.join(reasons)}")
            client("template", "rm", "bench")
            results.append((catalog, counts))

    for catalog, counts in results:
        print(f"\n{catalog['source']} {catalog['commit']}: {counts.total()} templates")
        for verdict, count in counts.most_common():
            print(f"{count:6} {count / counts.total():6.1%}  {verdict}")


if __name__ == "__main__":
    main()
