"""Prints a cluster's state as lines of `NAME VALUE`, once its work has ended. For stored_plans.rs."""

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
    return instances_are_ready and app["state"] == "running" and app["deployment"]["status"] != "running"


def settled_apps() -> Any:
    deadline = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline:
        is_busy = any(it["state"] in ("running", "undoing") for it in nodectl("operation", "ls")["operations"])
        is_busy = is_busy or bool(nodectl("backups", "show")["operations"])
        apps = nodectl("status")["apps"]
        if not is_busy and all(is_settled(app) for app in apps):
            return apps
        time.sleep(0.3)
    raise SystemExit(f"the cluster's work has not ended: {nodectl('status')}")


def main() -> None:
    databases = {it["name"] for it in nodectl("db", "ls")["databases"]} if settled_apps() else set()
    for app in settled_apps():
        name = app["app"]
        print(name, app["release"], [(it["id"], it["attempt"]) for it in app["instances"]])
        if name in databases:
            continue
        for variable in nodectl("config", "show", "-a", name)["variables"]:
            if variable["origin"] == "config set":
                print(variable["variable"], name, variable["value"])
    for volume in nodectl("volume", "ls")["volumes"]:
        print(volume["app"] if volume["app"] in databases else volume["volume"], volume["created_at"])


main()
