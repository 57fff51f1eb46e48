"""Checks that `apply --check` notices every step that changes what an app does."""

import json
import shutil

from checks import check_secrets
from failure import Rule, Violation
from model import Prediction
from node import Node
from state import Page, State
from steps import PREVIEWS

DIRECTORY = "before-step"


def described_pages(state: State) -> dict[str, Page]:
    """The pages without the parts that the manual lists as not compared: previews, data and the values of secrets."""
    pages: dict[str, Page] = {}
    for name in state.apps.keys() - PREVIEWS:
        page = {key: it for key, it in state.page(name).items() if key.count("/") < 2}
        variables = state.apps[name].release.variables
        page |= {key: "(secret)" for key, it in variables.items() if it.is_secret}
        pages |= dict.fromkeys([f"{name}.localhost", *state.hosts(name)], page)
    return pages


def changes_an_app(prediction: Prediction) -> bool:
    return described_pages(prediction.before) != described_pages(prediction.after)


def export_before(node: Node, prediction: Prediction) -> None:
    if not changes_an_app(prediction):
        return
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    reply = json.loads(node.run("nodectl", "cluster", "export", DIRECTORY, "--with-values", "-o", "json"))
    # Otherwise a check that always fails would pass. A warning names a change that the next deploy makes.
    if not reply["warnings"]:
        node.run("nodectl", "apply", DIRECTORY, "--check")
    check_secrets(prediction.before.secrets, node.output)
    node.output = ""


def check_after(node: Node, prediction: Prediction) -> None:
    if not changes_an_app(prediction):
        return
    try:
        node.run("nodectl", "apply", DIRECTORY, "--check", fails=True)
    except Violation as error:
        raise Violation(Rule.DRIFT, str(error)) from None
    check_secrets(prediction.after.secrets, node.output)
