"""A cluster of three servers, and its clients. `Client` has one method for each verb in `overlap_rounds.py`."""

import json
import shlex
import subprocess
import threading
import time
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from app import IMAGE, PROCESS, tar, write_image
from failure import Rule, Violation
from node import PATIENCE_SECONDS, Node, wait_for
from overlap_rounds import APPS, LONE_APP
from steps import MEMBERS, PROJECT

POLL_SECONDS = 2
FILES = tuple(f"/data/f{number}" for number in range(8))
NAMES = ("page", "TITLE", *FILES)
# It takes two seconds to stop, which leaves time for the other client.
SERVE = "trap 'busybox sleep 2; exit' TERM; busybox httpd -f -p 8080 -h /www & wait"

# An app, and one of NAMES on its page.
Fact = tuple[str, str]
# The values that each fact may have. An absent one is the empty string.
Values = dict[Fact, set[str]]


@dataclass
class Change:
    values: Values
    # False if the client got an error, although the change may have taken effect.
    is_acknowledged: bool


class Cluster:
    def __init__(self) -> None:
        first = Node()
        token = first.query("user", "token", "add", "--kind", "server")["token"]
        self.nodes = [first, Node(2, token), Node(3, token)]
        self.transcript: list[str] = []
        # The newest manual backup.
        self.backup_id = ""
        self.backup_values: Values = {}

        def roles() -> set[str]:
            return {node["role"] for node in self.query("node", "ls")["nodes"]}

        if not wait_for(lambda: roles() == {"voter"}, POLL_SECONDS):
            raise Violation(Rule.SUCCEEDS, "the servers did not all get a vote")

        month = (datetime.now(UTC).month + 5) % 12 + 1
        store = Path("store").resolve()
        store.mkdir()
        self.require(
            "backups", "set", f"--store={store}", f"--schedule=0 0 1 {month} *"
        )
        self.require("image", "load", write_image(Path("base.tar")))
        self.require("deploy", "-f", write_project("first"))
        self.require("deploy", "-f", write_lone_app())

    def call(self, node: Node, *words: str | Path) -> subprocess.CompletedProcess[str]:
        command = ["nodectl", f"--addr=unix://{node.data}/api.sock", *map(str, words)]
        try:
            return subprocess.run(
                command,
                input="",
                capture_output=True,
                text=True,
                timeout=PATIENCE_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            detail = f"`{shlex.join(command)}` did not return: {error.stderr!r}"
            raise Violation(Rule.ATOMIC, detail) from None

    def require(self, *words: str | Path) -> None:
        self.nodes[0].run("nodectl", *words)

    def query(self, *words: str) -> Any:
        """Waits out the restart of a node, and an election."""
        replies: list[subprocess.CompletedProcess[str]] = []

        def is_answered() -> bool:
            node = self.nodes[len(replies) % len(self.nodes)]
            replies.append(self.call(node, *words, "-o", "json"))
            return replies[-1].returncode == 0

        if not wait_for(is_answered, POLL_SECONDS):
            raise Violation(Rule.SUCCEEDS, f"{words} failed: {replies[-1].stderr}")
        return json.loads(replies[-1].stdout)

    def active_operations(self) -> list[Any]:
        listed = self.query("operation", "ls")["operations"]
        return [operation for operation in listed if not operation["finished_at"]]

    def homes(self) -> dict[str, Node]:
        """The node of each app's volume."""
        nodes = {node.name: node for node in self.nodes}
        volumes = self.query("volume", "ls")["volumes"]
        homes = {volume["app"]: nodes[volume["node"]] for volume in volumes}
        if homes.keys() != {*APPS}:
            raise Violation(Rule.KEPT, f"the volumes are now {volumes}")
        return homes


class Client:
    """Runs one verb through one node, and records the changes that it may have made."""

    def __init__(self, cluster: Cluster, number: int, homes: dict[str, Node]) -> None:
        self.cluster = cluster
        self.number = number
        self.homes = homes
        self.node = cluster.nodes[number % len(cluster.nodes)]
        self.value = f"value{number}x"
        self.changes: list[Change] = []
        self.has_succeeded = True
        self.output = ""
        self.other_has_ended = threading.Event()

    def perform(self, verb: str, app: str) -> None:
        getattr(self, verb.replace("-", "_"))(app)

    def nodectl(self, *words: str | Path, sets: Values | None = None) -> None:
        start = datetime.now(UTC)
        done = self.cluster.call(self.node, *words)
        self.has_succeeded = done.returncode == 0
        self.output = done.stdout + done.stderr
        if sets and (self.has_succeeded or "nothing was changed" not in done.stderr):
            self.changes.append(Change(sets, self.has_succeeded))

        span = f"{start:%T}-{datetime.now(UTC):%T} {self.node.name}"
        line = f"{span}: nodectl {shlex.join(map(str, words))}: exit {done.returncode}"
        error = [] if self.has_succeeded else done.stderr.splitlines()[-3:]
        self.cluster.transcript += [line, *error]

    def deploy(self, _app: str) -> None:
        pages = {(member, "page"): {self.value} for member in MEMBERS}
        self.nodectl("deploy", "-f", write_project(self.value), sets=pages)

    def backup(self, _app: str) -> None:
        self.nodectl("project", "backup", PROJECT, "--stop")

    def restore(self, _app: str) -> None:
        options = ["--yes", "--id", self.cluster.backup_id]
        values = self.cluster.backup_values
        self.nodectl("project", "restore", PROJECT, *options, sets=values)

    def destination(self, app: str) -> Node:
        others = [node for node in self.cluster.nodes if node is not self.homes[app]]
        return others[self.number % len(others)]

    def move(self, app: str) -> None:
        self.nodectl("volume", "move", volume_of(app), self.destination(app).name)

    def drain(self, app: str) -> None:
        self.nodectl("node", "drain", self.homes[app].name)

    def cordon(self, app: str) -> None:
        self.nodectl("node", "cordon", self.homes[app].name)

    def quota(self, _app: str) -> None:
        self.nodectl("tenant", "quota", "default", "--instances=1")

    def load_hotfix(self) -> None:
        archive = write_image(Path("hotfix.tar"), f"hotfix:{self.value}", self.value)
        self.cluster.require("image", "load", archive)

    def hotfix(self, app: str) -> None:
        options = [f"--image=hotfix:{self.value}", f"--name={app}"]
        self.nodectl("deploy", *options, sets={(app, "page"): {self.value}})

    def config_set(self, app: str) -> None:
        title = {(app, "TITLE"): {self.value}}
        self.nodectl("config", "set", f"TITLE={self.value}", "-a", app, sets=title)

    def stop(self, app: str) -> None:
        self.nodectl("app", "stop", app)

    def restart(self, app: str) -> None:
        self.nodectl("restart", app)

    def write(self, app: str) -> None:
        for file in FILES:
            self.write_file(app, file)
            time.sleep(1)

    def write_file(self, app: str, file: str) -> None:
        reply = self.node.get(f"{app}.localhost", f"/cgi-bin/write?{file}={self.value}")
        is_written = reply == (200, "written")
        # An interrupted write may leave the file empty.
        values = {self.value} if is_written else {self.value, ""}
        self.changes.append(Change({(app, file): values}, is_written))

    def import_volume(self, app: str) -> None:
        """A volume in use refuses it, so it keeps trying for as long as the operation runs."""
        Path("import.tar").write_bytes(tar({"f0": self.value.encode()}))
        files = {(app, file): {""} for file in FILES} | {(app, FILES[0]): {self.value}}
        command = ["volume", "import", volume_of(app), "import.tar", "--force"]
        self.nodectl(*command)
        while not self.has_succeeded and not self.other_has_ended.wait(POLL_SECONDS):
            self.nodectl(*command)
        if self.has_succeeded:
            self.changes.append(Change(files, is_acknowledged=True))

    def cancel(self, _app: str) -> None:
        for operation in self.cluster.active_operations():
            self.nodectl("operation", "cancel", operation["id"])

    def kill_leader(self, _app: str) -> None:
        leader = self.cluster.query("cluster", "show")["leader"]
        self.kill(next(node for node in self.cluster.nodes if node.name == leader))

    def kill_node(self, app: str) -> None:
        self.kill(self.homes[app])

    def kill(self, node: Node) -> None:
        self.cluster.transcript.append(f"{datetime.now(UTC):%T} {node.name}: SIGKILL")
        node.restart("SIGKILL")


def volume_of(app: str) -> str:
    return f"{app}/{app.removeprefix(f'{PROJECT}-')}.1"


def write_project(page: str) -> Path:
    """Each service has a volume of its own name, and waits for the one before it."""
    services: dict[str, object] = {}
    for port, member in enumerate(MEMBERS, start=8001):
        name = member.removeprefix(f"{PROJECT}-")
        services[name] = {
            "image": IMAGE,
            "command": ["sh", "-c", SERVE],
            "restart": "always",
            "ports": [f"{port}:8080"],
            "environment": {"PAGE": page},
            "volumes": [f"{name}:/data"],
            "depends_on": list(services),
        }

    path = Path(page, "compose.yaml")
    path.parent.mkdir()
    volumes = dict.fromkeys(services)
    project = {"name": PROJECT, "services": services, "volumes": volumes}
    path.write_text(json.dumps(project))
    return path


def write_lone_app() -> Path:
    lines = [
        f'app = "{LONE_APP}"',
        f'image = "{IMAGE}"',
        'env.PAGE = "first"',
        *PROCESS,
    ]
    lines += [f'command = "{SERVE}"', f'volumes = ["{LONE_APP}:/data"]']
    # Without automatic failovers, which may lose acknowledged writes.
    lines.append('standby = { every = "20s" }')
    path = Path("lone.toml")
    path.write_text("\n".join(lines))
    return path
