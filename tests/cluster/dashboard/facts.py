"""Prints a cluster's state as lines of `NAME VALUE`, once its work has ended. For stored_plans.rs.

A line that begins with `+` may appear at any time, as a backup does. Only its loss is a change.
"""

import json
import subprocess
import time
from typing import Any

DEADLINE_S = 120


def nodectl(*arguments: str) -> Any:
    command = ["nodectl", *arguments, "-o", "json"]
    return json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)


def is_settled(app: Any) -> bool:
    instances_are_ready = all(it["ready"] and it["desired"] == "run" for it in app["instances"])
    is_running = instances_are_ready and app["state"] == "running" and app["deployment"]["status"] != "running"
    return is_running or "missing" in json.dumps([app["problems"], app["findings"], app["instances"]])


def is_working(operation: Any) -> bool:
    """No machine of these tests reboots, so that step never ends."""
    return operation["state"] in ("running", "undoing") and operation["step"] != "restart"


def job_runs() -> list[Any]:
    jobs = nodectl("job", "ls")["jobs"]
    return [run for job in jobs for run in nodectl("job", "history", f"{job['app']}/{job['name']}")["runs"]]


def are_runs_settled(runs: list[Any]) -> bool:
    """The tasks of these tests never end by themselves. A run that is stopping has a message."""
    active = [it for it in runs if it["finished_at"] is None]
    working = [it for it in active if not it["message"] and any(task["state"] == "running" for task in it["tasks"])]
    return not active or (len(working) == 1 and all(it in working or it["state"] == "queued" for it in active))


def settled_apps() -> Any:
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        is_busy = any(is_working(it) for it in nodectl("operation", "ls")["operations"])
        is_busy = is_busy or bool(nodectl("backups", "show")["operations"])
        is_busy = is_busy or any(it["status"] != "deployed" for it in nodectl("git", "repo", "ls")["repositories"])
        is_busy = is_busy or not are_runs_settled(job_runs())
        apps = nodectl("status")["apps"]
        if not is_busy and all(is_settled(app) for app in apps):
            return apps
        time.sleep(0.3)
    raise SystemExit(f"the cluster's work has not ended: {nodectl('operation', 'ls')} {nodectl('status')}")


def print_apps() -> None:
    databases = {it["name"] for it in nodectl("db", "ls")["databases"]} if settled_apps() else set()
    for app in settled_apps():
        name = app["app"]
        print(name, app["release"])
        for it in app["instances"]:
            print(name, it["target"], it["id"], it["ready"] and it["attempt"])
        if name in databases:
            query = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
            sleeping = subprocess.run(["nodectl", "db", "connect", name, "-Atc", query], capture_output=True, check=False)
            print(sleeping.stdout.decode(), end="")
            continue
        for variable in nodectl("config", "show", "-a", name)["variables"]:
            if variable["origin"] == "config set":
                print(variable["variable"], name, variable["value"])
    for volume in nodectl("volume", "ls")["volumes"]:
        print(volume["app"] if volume["app"] in databases else volume["volume"], volume["created_at"], volume["node"])


def print_backups() -> None:
    store = nodectl("backups", "show")["store"]
    if store is None:
        return
    print(store["url"])
    for backup in nodectl("backups", "ls")["backups"]:
        print("+built-in " if store["url"] == "built-in" else "+", backup["id"][:8], sep="")
    for project in nodectl("project", "ls")["projects"]:
        for backup in nodectl("project", "backups", project["project"])["backups"]:
            print(f"+{backup['id']}")
    if store["url"] != "built-in":
        for name in nodectl("db", "backups")["databases"]:
            print(f"+{name} archive")


def main() -> None:
    print_apps()
    print_backups()
    for run in job_runs():
        print(f"#{run['number']}", run["state"], len(run["tasks"]))
    for task in nodectl("job", "task", "ls")["tasks"]:
        if task["state"] == "running":
            print(task["id"])
    for node in nodectl("node", "ls")["nodes"]:
        print(node["name"], node["cordoned"], node["draining"])
    for repository in nodectl("git", "repo", "ls")["repositories"]:
        print(repository["url"], repository["app"])
    for operation in nodectl("operation", "ls")["operations"]:
        if operation["finished_at"] is None:
            print(f"+{operation['id']}", operation["state"])


main()
