"""Runs rounds on three new nodes: one client starts an operation, and another sends a command while it runs.

Either may be refused, so the model cannot predict the pages. It derives the permitted values from the exit codes.
"""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from checks import read_page
from failure import Rule, Violation
from node import wait_for
from overlap_clients import FILES, NAMES, POLL_SECONDS, Change, Client, Cluster, Values
from overlap_rounds import APPS, Round, parse
from steps import MEMBERS, PROJECT
from trial import Failure, serve

# These neither interrupt an app nor give an operation a reason to fail.
HARMLESS = ("write", "cordon", "quota")


def run_inside(rounds: str) -> Failure | None:
    parsed = parse(rounds)
    try:
        cluster = Cluster()
        cluster.require("project", "backup", PROJECT)
        values = read_values(cluster)
        remember_backup(cluster, values)
    except Violation as error:
        return Failure(error.rule.name, str(error), "# during the set-up\n", "")

    script = ""
    for current in parsed:
        cluster.transcript.clear()
        violation = None
        try:
            values = play(cluster, current, values)
        except Violation as error:
            violation = error

        text = f"{current}\n" + "".join(f"    # {it}\n" for it in cluster.transcript)
        script += text
        if os.environ.get("NODECTL_OPERATOR_VERBOSE"):
            print(text, end="", flush=True)
        if violation:
            logs = "".join(node.log.read_text() for node in cluster.nodes)
            dated = sorted(line for line in logs.splitlines() if line[:4].isdigit())
            detail = f"{violation}\n{describe(cluster)}"
            return Failure(violation.rule.name, detail, script, "\n".join(dated))
    return None


def play(cluster: Cluster, current: Round, before: Values) -> Values:
    """Plays and checks a round, and returns the values after it."""
    homes = cluster.homes()
    writer = Client(cluster, 10 * current.number, homes)
    first = Client(cluster, 10 * current.number + 1, homes)
    second = Client(cluster, 10 * current.number + 2, homes)
    # No backup or standby has this data yet.
    for app in APPS:
        writer.write_file(app, FILES[-1])
    before = after(before, writer.changes)

    is_ordered = overlap(cluster, current, first, second)
    is_stopped = current.command == "stop" and second.has_succeeded
    settle(cluster, [app for app in APPS if not (is_stopped and app == current.target)])
    if is_stopped and is_ordered and not is_app_stopped(cluster, current.target):
        raise Violation(Rule.LASTS, f"{current.target} was stopped, and runs again")
    reopen(cluster, current)

    permitted = after(before, first.changes + second.changes)
    # The apps of a restore take requests until they have stopped.
    if not is_ordered or (current.operation, current.command) == ("restore", "write"):
        permitted = union(permitted, after(before, second.changes + first.changes))
    if current.operation == "deploy" and "skipped" in first.output:
        skipped = (current.target, "page")
        permitted[skipped] = permitted[skipped] | after(before, second.changes)[skipped]

    actual = read_values(cluster)
    check_values(actual, permitted, first, second)
    if current.operation == "restore" and current.command not in (
        "write",
        "import-volume",
    ):
        check_restore_is_whole(actual, before)
    if current.operation == "backup" and first.has_succeeded:
        remember_backup(cluster, union(before, actual))
    return actual


def overlap(cluster: Cluster, current: Round, first: Client, second: Client) -> bool:
    """Runs both clients. Returns whether the operation is known to have begun before the command."""

    def operate() -> None:
        try:
            first.perform(current.operation, current.subject)
            if current.command in HARMLESS and current.target == current.subject:
                check_exit(cluster, current, first)
        finally:
            second.other_has_ended.set()

    if current.command == "hotfix":
        second.load_hotfix()
    with ThreadPoolExecutor(1) as pool:
        operation = pool.submit(operate)
        # Every fourth command races with the start of the operation.
        is_ordered = current.number % 4 != 0
        if is_ordered:
            wait_for(lambda: operation.done() or cluster.active_operations(), 1)
        time.sleep(current.delay_seconds)
        second.perform(current.command, current.target)
        operation.result()
    return is_ordered


def check_exit(cluster: Cluster, current: Round, client: Client) -> None:
    if not client.has_succeeded and current.command != "quota":
        raise Violation(Rule.SUCCEEDS, client.output)
    # A drain returns at once.
    if not client.has_succeeded or current.operation == "drain":
        return

    app = current.subject
    if not serves(cluster, app):
        raise Violation(Rule.VISIBLE, f"{app} does not serve:\n{client.output}")
    if current.operation == "move" and cluster.homes()[app] != client.destination(app):
        raise Violation(Rule.VISIBLE, f"the volume of {app} has not moved")


def settle(cluster: Cluster, apps: list[str]) -> None:
    """Waits until no operation or rollout runs, and the apps serve."""

    def is_quiet() -> bool:
        if cluster.active_operations():
            return False
        listed = cluster.query("status", "-A")["apps"]
        return all(is_steady(it) for it in listed if it["app"] in apps) and all(
            serves(cluster, app) for app in apps
        )

    if not wait_for(is_quiet, 2 * POLL_SECONDS):
        if active := cluster.active_operations():
            raise Violation(Rule.ATOMIC, f"these do not end: {active}")
        raise Violation(Rule.RESUMES, f"not all of {apps} serve")


def is_steady(status: Any) -> bool:
    instances = [(it["release"], it["ready"]) for it in status["instances"]]
    return instances == [(status["target"], True)]


def reopen(cluster: Cluster, current: Round) -> None:
    """Ends the round's cordons, quota and stop."""
    verbs = {current.operation, current.command}
    if verbs & {"cordon", "drain"}:
        for node in cluster.nodes:
            cluster.require("node", "uncordon", node.name)
    if "quota" in verbs:
        cluster.require("tenant", "quota", "default", "--instances=none")
    if "stop" in verbs:
        cluster.require("app", "start", current.target)
    settle(cluster, list(APPS))


def serves(cluster: Cluster, app: str) -> bool:
    return "page" in (read_page(cluster.nodes[0], f"{app}.localhost") or {})


def is_app_stopped(cluster: Cluster, app: str) -> bool:
    (status,) = cluster.query("status", app)["apps"]
    return bool(status["stopped"])


def read_values(cluster: Cluster) -> Values:
    values: Values = {}
    for app in APPS:
        page = read_page(cluster.nodes[0], f"{app}.localhost") or {}
        if "page" not in page:
            raise Violation(Rule.RESUMES, f"{app} shows {page}")
        values |= {(app, name): {page.get(name, "")} for name in NAMES}
    return values


def after(before: Values, changes: list[Change]) -> Values:
    values = before
    for change in changes:
        changed = values | change.values
        values = changed if change.is_acknowledged else union(values, changed)
    return values


def union(one: Values, other: Values) -> Values:
    return {fact: one[fact] | other[fact] for fact in one}


def check_values(
    actual: Values, permitted: Values, first: Client, second: Client
) -> None:
    for fact, found in actual.items():
        if found <= permitted[fact]:
            continue
        rule = Rule.KEPT
        if any(fact in change.values for change in second.changes):
            rule = Rule.LASTS
        elif any(fact in change.values for change in first.changes):
            rule = Rule.VISIBLE
        detail = f"{fact} is {found}, expected one of {permitted[fact]}"
        raise Violation(rule, f"{detail}\n{first.output}\n{second.output}")


def check_restore_is_whole(actual: Values, before: Values) -> None:
    kept = [app for app in MEMBERS if actual[app, FILES[-1]] <= before[app, FILES[-1]]]
    if kept not in ([], list(MEMBERS)):
        raise Violation(Rule.ATOMIC, f"all but {kept} were restored")


def remember_backup(cluster: Cluster, values: Values) -> None:
    backups = cluster.query("project", "backups", PROJECT)["backups"]
    cluster.backup_id = next(it["id"] for it in backups if it["kind"] == "manual")
    cluster.backup_values = {it: values[it] for it in values if it[0] in MEMBERS}


def describe(cluster: Cluster) -> str:
    commands = ["operation ls", "status -A", "volume ls", "node ls", "events"]
    commands += [f"why {app}" for app in APPS]
    replies = [cluster.call(cluster.nodes[0], *it.split()) for it in commands]
    return "\n".join(reply.stdout[-5000:] + reply.stderr for reply in replies)


if __name__ == "__main__":
    serve(run_inside)
