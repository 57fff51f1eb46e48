"""Compares the node with the model after each step, by HTTP requests to every host that the operator knows."""

import re

from failure import Rule, Violation
from model import Prediction
from node import Node, wait_for
from state import Page


def check_step(node: Node, prediction: Prediction) -> None:
    output = node.output
    check_secrets(prediction.after.secrets, output + node.take_other_output())
    for name in prediction.mentions:
        if name not in output:
            raise Violation(Rule.KEPT, f"it must say that {name} changes:\n{output}")

    for host, expected in prediction.after.pages().items():
        check_page(node, prediction, host, expected)


def check_page(
    node: Node, prediction: Prediction, host: str, expected: Page | None
) -> None:
    if host.removesuffix(".localhost") in prediction.in_background:
        wait_for(lambda: read_page(node, host) == expected)
    actual = read_page(node, host)
    if actual != expected:
        raise difference(prediction, host, actual)


def check_secrets(secrets: set[str], output: str) -> None:
    for secret in sorted(secrets):
        # The unique part of a value, since output may escape the rest.
        unique = secret.split()[-1]
        if line := re.search(f".{{0,80}}{unique}.{{0,80}}", output):
            raise Violation(Rule.SECRET, f"{unique} was printed: {line[0].strip()}")


def read_page(node: Node, host: str) -> Page | None:
    status, text = node.get(host, "/cgi-bin/show")
    if status == 404:
        return None
    if status != 200:
        return {"status": f"{status} {text.strip()}"}
    facts = (line.partition("=") for line in text.splitlines())
    return {name: value for name, _, value in facts if value}


def difference(prediction: Prediction, host: str, actual: Page | None) -> Violation:
    before, expected = prediction.before.pages()[host], prediction.after.pages()[host]
    if actual is None or expected is None or "status" in actual:
        rule = Rule.KEPT if (before is None) == (expected is None) else Rule.VISIBLE
        return Violation(rule, f"{host} shows {actual}, expected {expected}")

    names = [*expected, *actual]
    name = next(it for it in names if actual.get(it) != expected.get(it))
    if name == "MAIL_KEY" and name not in expected:
        rule = Rule.SECRET
    elif name.startswith("/") and prediction.step.verb.startswith("restore"):
        rule = Rule.RESTORED
    elif (before or {}).get(name) == expected.get(name):
        rule = Rule.KEPT
    else:
        rule = Rule.VISIBLE
    found, wanted = actual.get(name), expected.get(name)
    return Violation(rule, f"{name} on {host} is {found!r}, expected {wanted!r}")
