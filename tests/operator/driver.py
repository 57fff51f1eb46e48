"""Performs each step with the commands that a user would type. `Driver` has one method for each verb in `steps.py`."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from app import mounts, write_catalogue, write_compose_file, write_image, write_source
from failure import Rule, Violation
from forge import BRANCH, Forge, Repository, commit_all
from inventory import DATA_VERBS, Inventory
from model import Prediction
from node import Node, wait_for
from state import MAIL_KEY, Commit, volume_name
from steps import MEMBERS, PROJECT, TEMPLATE_APP

MANIFEST_KEYS = {"color": "web.env.COLOR", "hostname": "web.hostname"}
GRANT = ["--preview-secret", "mail-key"]


class Driver:
    prediction: Prediction

    def __init__(self, node: Node) -> None:
        self.node, self.forge = node, Forge()
        self.repositories: dict[str, Repository] = {}
        # nodectl's names for the results of steps, by the step's number.
        self.releases: dict[tuple[int, str], int] = {}
        self.backups: dict[int, str] = {}
        self.former_names: set[str] = set()
        self.inventory = Inventory(node)

        node.run("nodectl", "image", "load", write_image(Path("base.tar")))
        node.run("nodectl", "secret", "set", "mail-key", stdin=MAIL_KEY)
        node.run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key")
        node.run("nodectl", "git", "key", "add", "key.pub")

        # No scheduled backup may come between a manual one and its restore.
        month = (datetime.now(UTC).month + 5) % 12 + 1
        store = Path("store").resolve()
        store.mkdir()
        schedule = f"--schedule=0 0 1 {month} *"
        node.run("nodectl", "backups", "set", f"--store={store}", schedule)

    def perform(self, prediction: Prediction) -> None:
        self.prediction = prediction
        self.step, self.after = prediction.step, prediction.after
        getattr(self, self.step.method)(*self.step.arguments)
        if self.step.verb in DATA_VERBS:
            self.inventory.check()

        for name, app in self.after.apps.items():
            if self.step.number in app.history:
                (status,) = self.node.query("status", name)["apps"]
                self.releases[self.step.number, name] = status["serving"]

    def nodectl(self, *arguments: str | Path, stdin: str = "") -> str:
        fails = self.prediction.fails
        return self.node.run("nodectl", *arguments, stdin=stdin, fails=fails)

    def consent(self, name: str, *options: str) -> list[str]:
        """The options, if the step takes a volume away, or reuses a former name."""
        if name in self.former_names and name not in self.prediction.before.apps:
            return list(options)
        before = self.prediction.before.mounts(name)
        is_leaving = any(volume not in self.after.mounts(name) for volume in before)
        return list(options) if is_leaving else []

    # ---- Deploys ----

    def source(self, name: str, of: str = "") -> Path:
        """Writes the commit that the app, or its preview `of`, is to run."""
        commit = self.after.apps[of or name].source
        if self.prediction.fails:
            host = {self.step.arguments[1]: "present"}
            commit = Commit(self.step.value("page"), commit.manifest | host)
        return write_source(Path("sources", name, name), name, commit)

    def deploy(self, name: str, _change: str) -> None:
        self.nodectl("deploy", self.source(name), *self.consent(name, "--yes"))

    def apply(self, name: str, _change: str) -> None:
        self.nodectl("apply", self.source(name).parent, *self.consent(name, "--yes"))

    def push(self, name: str, _change: str) -> None:
        directory, remote = self.source(name), f"ssh://git@127.0.0.1:7422/{name}.git"
        commit_all(directory)
        fails = self.prediction.fails
        arguments = [*self.consent(name, "-o", "yes"), remote, "main"]
        self.node.run("git", "-C", directory, "push", *arguments, fails=fails)

    def export(self, name: str) -> None:
        directory = self.source(name)
        (directory / "nodectl.toml").write_text(self.nodectl("app", "export", name))
        self.node.commands[-1] += f" > {directory}/nodectl.toml"
        self.nodectl("deploy", directory)

    def discard_edits(self, name: str) -> None:
        options = ["--discard-edits", *self.consent(name, "--yes")]
        self.nodectl("deploy", self.source(name), *options)

    def fail(self, name: str, defect: str) -> None:
        commit = Commit(self.step.value("page"), self.after.apps[name].source.manifest)
        self.nodectl("deploy", write_source(Path("broken"), name, commit, defect))

    def rollback(self, name: str, number: str) -> None:
        self.nodectl("rollback", name, f"v{self.releases[int(number), name]}")

    def rollback_previous(self, name: str) -> None:
        self.nodectl("rollback", name)

    # ---- Edits ----

    def set(self, name: str, key: str) -> None:
        change = f"{MANIFEST_KEYS[key]}={self.step.value(key)}"
        self.nodectl("app", "set", change, "-a", name)

    def unset(self, name: str, key: str) -> None:
        self.nodectl("app", "unset", MANIFEST_KEYS[key], "-a", name)

    def domain_add(self, name: str, host: str) -> None:
        self.nodectl("domain", "add", host, "-a", name)

    def domain_rm(self, name: str, host: str) -> None:
        self.nodectl("domain", "rm", host, "-a", name)

    def mount(self, name: str, _volume: str) -> None:
        change = f"web.volumes={mounts(self.after.mounts(name))}"
        self.nodectl("app", "set", change, "-a", name, *self.consent(name, "--yes"))

    unmount = mount

    # ---- Variables ----

    def value(self, name: str, key: str) -> str:
        return self.after.apps[name].variables[key].value

    def config_set(self, name: str, key: str) -> None:
        self.nodectl("config", "set", f"{key}={self.value(name, key)}", "-a", name)

    def config_import(self, name: str, key: str) -> None:
        # As `heroku config --shell` quotes it.
        line = f'{key}="{self.value(name, key)}"'.replace("!", "\\!")
        self.nodectl("config", "import", "-", "-a", name, stdin=line)

    def config_unset(self, name: str, key: str) -> None:
        self.nodectl("config", "unset", key, "-a", name)

    def secret_set(self, name: str, key: str) -> None:
        self.nodectl("secret", "set", key, "-a", name, stdin=self.value(name, key))

    secret_from_plain = secret_set

    def secret_import(self, name: str, key: str) -> None:
        line = f"{key}={self.value(name, key)}"
        self.nodectl("secret", "import", "-", "-a", name, stdin=line)

    def secret_rm(self, name: str, key: str) -> None:
        self.nodectl("secret", "rm", key, "-a", name)

    def inspect(self, name: str) -> None:
        """Runs the commands that could show a secret."""
        self.nodectl("config", "show", "--origin", "-a", name)
        self.nodectl("config", "history", "-a", name)
        self.nodectl("app", "export", name)
        self.nodectl("events", "-o", "json")
        self.nodectl("audit", "-o", "json")
        listed = json.loads(self.nodectl("releases", "-a", name, "-o", "json"))
        numbers = [f"v{release['release']}" for release in listed["releases"]]
        for old in numbers[1:]:
            self.nodectl("plan", old, numbers[0], "--values", "-a", name)

    # ---- Data ----

    def write(self, name: str, volume: str, file: str) -> None:
        path = f"/cgi-bin/write?/{volume}/{file}={self.step.value('text')}"
        self.node.commands.append(f"curl '{name}.localhost{path}'")
        reply = self.node.get(f"{name}.localhost", path)
        if reply != (200, "written"):
            raise Violation(Rule.KEPT, f"{name} cannot write to /{volume}: {reply}")

    def backup(self, name: str, volume: str) -> None:
        target = "/".join(volume_name(name, volume))
        # The automatic backup must not become the newest later.
        self.wait_for_first_backup(target)

        reply = json.loads(self.nodectl("backups", "run", target, "-o", "json"))
        made = [backup for it in reply["operations"] for backup in it["backups"]]
        (own,) = [backup for backup in made if backup["volume"] == f"{target}.1"]
        self.backups[self.step.number] = own["id"]

    def wait_for_first_backup(self, volume: str) -> None:
        """New data is backed up automatically, as soon as its instance is ready."""

        def has_backup() -> bool:
            listed = self.node.query("backups", "ls", volume)["backups"]
            return any(not backup.get("earlier_data") for backup in listed)

        if not wait_for(has_backup):
            raise Violation(Rule.VISIBLE, f"{volume} got no first backup")

    def restore(self, number: str) -> None:
        self.restore_to(number, *self.after.backups[int(number)].volume)

    def restore_to(self, number: str, name: str, volume: str) -> None:
        source = "/".join(self.after.backups[int(number)].volume)
        options = ["--id", self.backups[int(number)][:8]]
        if source != f"{name}/{volume}":
            options += ["--to", f"{name}/{volume}"]
        self.write_stray_file(name, volume)
        self.nodectl("backups", "restore", source, *options)

    def restore_newest(self, name: str, volume: str) -> None:
        self.write_stray_file(name, volume)
        self.nodectl("backups", "restore", "/".join(volume_name(name, volume)))

    def write_stray_file(self, name: str, volume: str) -> None:
        """No backup has it, so it reveals a restore that does nothing or only adds files."""
        if volume in self.after.mounts(name):
            self.write(name, volume, "stray")

    def volume_rm(self, name: str, volume: str) -> None:
        self.nodectl("volume", "rm", f"{name}/{volume}.1")

    # ---- Repositories and previews ----

    @contextmanager
    def commit_status(
        self, name: str, context: str = "", has_consent: bool = False
    ) -> Iterator[Repository]:
        """Waits for the deploy that the block causes. Its commit status takes the place of an exit code."""
        repository = self.repositories[name]
        known = len(repository.statuses)
        yield repository

        def result() -> dict[str, str] | None:
            new = repository.statuses[known:]
            own = [it for it in new if it["context"] == f"nodectl/{name}{context}"]
            has_begun = any(status["state"] == "pending" for status in own)
            return own[-1] if has_begun and own[-1]["state"] != "pending" else None

        wait_for(result)
        status = result() or {}
        self.node.output += json.dumps(repository.statuses[known:])
        may_leave = not context and not has_consent and name in self.prediction.before.apps
        if may_leave and self.consent(name, "--leave-volumes"):
            self.consent_to_commit(name, status)
        elif status.get("state") != "success":
            raise Violation(Rule.SUCCEEDS, f"the commit's last status is {status}")

    def consent_to_commit(self, name: str, status: dict[str, str]) -> None:
        """Runs the command that the refused deploy has printed."""
        listed = self.nodectl("git", "repo", "ls", "-a", name)
        printed = re.search(r"nodectl (git repo set --leave-volumes .*)", listed)
        if status.get("state") != "failure" or not printed:
            raise Violation(Rule.KEPT, f"a commit left a volume unasked: {status}")
        with self.commit_status(name, has_consent=True):
            self.nodectl(*printed[1].split())

    def connect(self, name: str, _grant: str) -> None:
        repository = self.forge.create(self.step.value("repository"))
        self.repositories[name] = repository
        unreleased = write_source(Path("main"), name, Commit("unreleased", {}))
        repository.push(unreleased, "refs/heads/main")
        repository.push(self.source(name), f"refs/heads/{BRANCH}")
        self.repo_connect(name, "--branch", BRANCH)

    def repo_connect(self, name: str, *options: str) -> None:
        connection = self.after.apps[name].connection
        grant = GRANT if connection and connection.grants_secret else []
        forge = ["--forge=gitea", "--allow-http", "--poll=1s", "--token-stdin"]
        with self.commit_status(name) as repository:
            arguments = [repository.url, "-a", name, *forge, *grant, *options]
            self.nodectl("git", "repo", "add", *arguments, stdin=self.step.value("token"))

    replace_token = repo_connect

    def grant(self, name: str) -> None:
        self.repo_connect(name, "--branch", BRANCH)

    withdraw = grant

    def merge(self, name: str, _change: str) -> None:
        self.node.commands.append(f"git push FORGE {BRANCH}")
        with self.commit_status(name) as repository:
            repository.push(self.source(name), f"refs/heads/{BRANCH}")

    def disconnect(self, name: str) -> None:
        self.nodectl("git", "repo", "rm", "-a", name)

    def pull_request(self, name: str) -> None:
        self.node.commands.append("git push FORGE feature, as pull request 1")
        source = self.source(name, of=f"{name}-pr-1")
        with self.commit_status(name, "/preview") as repository:
            refs = ["refs/heads/feature", "refs/pull/1/head"]
            repository.pull_request = repository.push(source, *refs)

    def close(self, name: str) -> None:
        self.node.commands.append("close pull request 1")
        self.repositories[name].pull_request = None

    def preview(self, name: str, grant: str) -> None:
        source = self.source(name, of=f"{name}-try")
        options = GRANT if grant == "grant" else []
        self.nodectl("preview", "add", "try", source, *options)

    def preview_rm(self, name: str) -> None:
        self.nodectl("preview", "rm", f"{name}-try")

    # ---- Projects, names and restarts ----

    def compose(self, _change: str) -> None:
        commit = self.after.apps[MEMBERS[0]].source
        self.nodectl("deploy", "-f", write_compose_file(Path("compose.yaml"), commit))

    def project_backup(self, how: str) -> None:
        options = ["--stop"] if how == "stopped" else []
        self.nodectl("project", "backup", PROJECT, *options)

    def project_restore(self, project: str) -> None:
        """The model knows only the backups of `project backup`."""
        backups = json.loads(self.nodectl("project", "backups", project, "-o", "json"))["backups"]
        newest = next(it for it in backups if it.get("kind", "manual") == "manual")
        self.nodectl("project", "restore", project, "--id", newest["id"])

    def template_change(self, _change: str) -> None:
        assert self.after.template
        catalogue = write_catalogue(Path("catalogue"), self.after.template)
        self.nodectl("template", "add", catalogue)

    def project_update(self, project: str) -> None:
        if TEMPLATE_APP in self.prediction.before.apps:
            self.nodectl("project", "update", project)
        else:
            self.nodectl("deploy", "--template", project)
            self.write(TEMPLATE_APP, "data", "a")

    def project_set(self, project: str) -> None:
        value = self.value(TEMPLATE_APP, "TITLE")
        self.nodectl("project", "set", project, f"TITLE={value}")

    def project_edit(self, key: str) -> None:
        self.set(TEMPLATE_APP, key)

    def project_rm(self, volumes: str) -> None:
        options = ["--volumes"] if volumes == "delete-volumes" else []
        self.nodectl("project", "rm", PROJECT, *options)

    def remove(self, name: str, volumes: str) -> None:
        options = ["--volumes"] if volumes == "delete-volumes" else []
        self.nodectl("app", "rm", name, *options)

    def rename(self, old: str, new: str) -> None:
        # A backup that starts at the same moment would refuse the rename.
        for volume in self.after.mounts(new):
            self.wait_for_first_backup(f"{old}/{volume}")
        self.nodectl("app", "rename", old, new)
        self.former_names.add(old)
        for number, name in list(self.releases):
            if name == old:
                self.releases[number, new] = self.releases.pop((number, old))
        if old in self.repositories:
            self.repositories[new] = self.repositories.pop(old)

    def restart(self, name: str) -> None:
        def instances() -> dict[int, bool]:
            (status,) = self.node.query("status", name)["apps"]
            return {it["id"]: it["ready"] for it in status["instances"]}

        def is_replaced() -> bool:
            new = instances()
            return list(new.values()) == [True] and new.keys() != old.keys()

        # The command only starts the restart.
        old = instances()
        self.nodectl("restart", name)
        if not wait_for(is_replaced):
            raise Violation(Rule.VISIBLE, f"{name} was not restarted")

    def restart_node(self, signal: str) -> None:
        self.node.restart(signal)

    def leave(self, _data: str) -> None:
        """A worker joins, gets a volume into its trash, and leaves."""
        token = self.node.query("user", "token", "add", "--kind=worker")["token"]
        worker = Node(2 + self.step.number % 250, token)
        name = f"guest-{self.step.number}"
        commit = Commit(self.step.value("page"), {"data": "present"})
        source = write_source(Path("guest"), name, commit)

        self.nodectl("node", "cordon", self.node.name)
        self.nodectl("deploy", source)
        self.nodectl("node", "uncordon", self.node.name)
        self.nodectl("app", "rm", name, "--volumes")

        def is_in_trash() -> bool:
            listed = self.node.query("volume", "ls", "--deleted")["volumes"]
            return any(it["volume"] == f"{name}/data.1" for it in listed)

        if not wait_for(is_in_trash):
            raise Violation(Rule.VISIBLE, f"{name}/data.1 is not in the trash")
        self.inventory.check()
        self.nodectl("node", "leave", "--node", worker.name)
        self.inventory.check()
