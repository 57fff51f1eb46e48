"""The effect of each step, as the manual promises it. It does no I/O, and shares no code with nodectl.

Start with `predict`. `Rules` has one method for each verb in `steps.py`.
"""

from copy import deepcopy
from dataclasses import dataclass, field, replace

from state import (
    PRESENT,
    App,
    Backup,
    Commit,
    Connection,
    Edit,
    Release,
    State,
    Variable,
    Volume,
    VolumeName,
    volume_name,
)
from steps import KEYS, MEMBERS, PREVIEWS, TEMPLATE_APP, Step

FIRST_COMMIT = Commit("", {"data": PRESENT, "mail-key": PRESENT})
FIRST_COMPOSE_FILE = Commit("", {"data": PRESENT})


@dataclass
class Prediction:
    step: Step
    before: State
    after: State
    # The command must fail, and change nothing.
    fails: bool = False
    # The names that the command must print, because it changes things that its arguments do not name.
    mentions: list[str] = field(default_factory=list)
    # The previews that the cluster changes in the background, after the command has returned.
    in_background: list[str] = field(default_factory=list)


def predict(state: State, step: Step) -> Prediction | None:
    """`None` if the step makes no sense in this state, such as a rollback of an app that does not exist."""
    prediction = Prediction(step, state, deepcopy(state))
    try:
        getattr(Rules(prediction), step.method)(*step.arguments)
    except NotApplicable:
        return None

    after = prediction.after
    hosts = [host for app in after.apps for host in after.hosts(app)]
    if len(hosts) != len(set(hosts)):
        is_refusal = step.verb in ("domain-add", "deploy", "push")
        is_known = step.arguments[0] in state.apps
        return Prediction(step, state, state, True) if is_refusal and is_known else None

    for app in after.apps:
        for volume in after.mounts(app):
            after.volumes.setdefault(volume_name(app, volume), Volume())
    after.names_with_data |= {app for app, _ in after.volumes}
    return prediction


def predict_all(steps: list[Step]) -> list[Prediction]:
    """Leaves out the steps that make no sense where they are."""
    state, predictions = State(), []
    for step in steps:
        if prediction := predict(state, step):
            predictions.append(prediction)
            state = prediction.after
    return predictions


class NotApplicable(Exception):
    pass


def require(condition: object) -> None:
    if not condition:
        raise NotApplicable


class Rules:
    def __init__(self, prediction: Prediction) -> None:
        self.prediction = prediction
        self.step, self.state = prediction.step, prediction.after

    def app(self, name: str) -> App:
        require(name in self.state.apps)
        return self.state.apps[name]

    # ---- Deploys ----

    def deploy(self, name: str, change: str) -> None:
        self.release(name, self.next_commit(name, change, FIRST_COMMIT))

    push = apply = deploy

    def export(self, name: str) -> None:
        self.release(name, Commit(self.step.value("page"), self.app(name).settings()))

    def discard_edits(self, name: str) -> None:
        require(self.app(name).edits)
        self.app(name).edits, self.app(name).adopted = {}, {}
        self.deploy(name, "page")

    def fail(self, name: str, _how: str) -> None:
        self.app(name)
        self.prediction.fails = True

    def next_commit(self, name: str, change: str, first: Commit) -> Commit:
        app = self.state.apps.get(name)
        manifest = dict((app.source if app else first).manifest)
        if change in KEYS:
            manifest[change] = self.step.value(change)
        elif change != "page" and not manifest.pop(change, None):
            manifest[change] = PRESENT
        return Commit(self.step.value("page"), manifest)

    def release(self, name: str, commit: Commit) -> None:
        """An edit lasts until the manifest changes its key."""
        app = self.app_to_deploy(name, commit)
        app.source = commit
        added = [key for key, edit in app.edits.items() if edit == Edit(None, PRESENT)]
        given = [*app.adopted, *added]
        app.adopted = {key: PRESENT for key in given if key in commit.manifest}
        app.edits = {
            key: edit
            for key, edit in app.edits.items()
            if commit.manifest.get(key) == edit.replaced != edit.value
        }
        self.roll_out(app, Release(commit, dict(app.variables)))

    def app_to_deploy(self, name: str, commit: Commit) -> App:
        """A new app gets the secrets that a removed one has left with its data."""
        secrets = self.state.kept_secrets.pop(name, {})
        new = App(Release(commit, {}), commit, secrets)
        return self.state.apps.setdefault(name, new)

    def roll_out(self, app: App, release: Release) -> None:
        app.release = app.history[self.step.number] = release

    def rollback(self, name: str, number: str) -> None:
        """The code and the plain variables go back. Edits, secrets and volumes stay."""
        app = self.app(name)
        old = app.history.get(int(number), app.release)
        release = self.with_kept(name, old)
        require(not app.runs(release))

        keys = sorted({*app.variables, *old.variables})
        differs = [it for it in keys if app.variables.get(it) != old.variables.get(it)]
        self.prediction.mentions = differs
        app.variables = dict(release.variables)
        self.roll_out(app, release)

    def rollback_previous(self, name: str) -> None:
        """It is refused if the last change was one of secrets or volumes alone."""
        app = self.app(name)
        others = [step for step, it in app.history.items() if not app.runs(it)]
        require(others)
        if app.runs(self.with_kept(name, app.history[others[-1]])):
            self.prediction.fails = True
        else:
            self.rollback(name, str(others[-1]))

    def with_kept(self, name: str, old: Release) -> Release:
        """A variable that is or was a secret has its present value, or stays unset."""
        app = self.app(name)
        kept = {key for key, it in app.variables.items() if it.is_secret}
        kept |= {key for key, it in old.variables.items() if it.value in self.state.secrets}
        variables = {key: it for key, it in old.variables.items() if key not in kept}
        variables |= {key: it for key, it in app.variables.items() if key in kept}

        settings = replace(app, release=old).settings()
        volumes = {it: PRESENT for it in self.state.mounts(name) if it not in settings}
        return Release(Commit(old.commit.page, old.commit.manifest | volumes), variables)

    # ---- Edits ----

    def edit(self, name: str, key: str, value: str | None) -> None:
        app = self.app(name)
        require(app.settings().get(key) != value)

        in_manifest = app.release.commit.manifest.get(key)
        original = app.adopted.pop(key, in_manifest)
        replaced = app.edits[key].replaced if key in app.edits else original
        app.edits[key] = Edit(replaced, value)
        if replaced == value == in_manifest:
            del app.edits[key]
        self.roll_out(app, Release(app.release.commit, dict(app.variables)))

    def set(self, name: str, key: str) -> None:
        self.edit(name, key, self.step.value(key))

    def unset(self, name: str, key: str) -> None:
        self.edit(name, key, None)

    def mount(self, name: str, key: str) -> None:
        self.edit(name, key, PRESENT)

    domain_add = mount
    domain_rm = unmount = unset

    # ---- Variables ----

    def change_variable(self, name: str, key: str, variable: Variable | None) -> None:
        app = self.app(name)
        if variable is None:
            del app.variables[key]
        else:
            app.variables[key] = variable
        self.roll_out(app, Release(app.release.commit, dict(app.variables)))

        # The plain values that a secret variable once had are secret too.
        if variable and variable.is_secret:
            self.state.secrets |= {it.value for it in app.values_of(key)}

    def config_set(self, name: str, key: str, prefix: str = "") -> None:
        old = self.app(name).variables.get(key)
        value = prefix + self.step.value("value")
        self.change_variable(name, key, Variable(value, bool(old and old.is_secret)))

    def config_import(self, name: str, key: str) -> None:
        self.config_set(name, key, prefix="Ann's! ")

    def config_unset(self, name: str, key: str) -> None:
        require(key in self.app(name).variables)
        self.change_variable(name, key, None)

    def secret_set(self, name: str, key: str) -> None:
        self.change_variable(name, key, Variable(self.step.value("secret"), True))

    secret_import = secret_set

    def secret_from_plain(self, name: str, key: str) -> None:
        old = self.app(name).variables.get(key, Variable("", True))
        require(not old.is_secret)
        self.change_variable(name, key, replace(old, is_secret=True))

    def secret_rm(self, name: str, key: str) -> None:
        require(self.app(name).variables.get(key, Variable("", False)).is_secret)
        self.change_variable(name, key, None)

    def inspect(self, name: str) -> None:
        self.app(name)

    # ---- Data ----

    def mounted(self, name: str, volume: str) -> Volume:
        require(volume in self.state.mounts(name))
        return self.state.volumes[volume_name(name, volume)]

    def write(self, name: str, volume: str, file: str) -> None:
        self.mounted(name, volume).files[file] = self.step.value("text")

    def backup(self, name: str, volume: str) -> None:
        mounted = self.mounted(name, volume)
        require(mounted.files)
        mounted.newest_backup = self.step.number
        backup = Backup(volume_name(name, volume), dict(mounted.files))
        self.state.backups[self.step.number] = backup

    def restore(self, number: str) -> None:
        require(int(number) in self.state.backups)
        self.restore_to(number, *self.state.backups[int(number)].volume)

    def restore_to(self, number: str, name: str, volume: str) -> None:
        require(int(number) in self.state.backups)
        require((name, volume) in self.state.volumes or name not in self.state.apps)
        files = self.state.backups[int(number)].files
        self.state.volumes[name, volume] = Volume(dict(files))

    def restore_newest(self, name: str, volume: str) -> None:
        # Without a manual backup, the newest is an automatic one of an unknown moment.
        number = self.mounted(name, volume).newest_backup
        require(number)
        self.restore(str(number))

    def volume_rm(self, name: str, volume: str) -> None:
        require((name, volume) in self.state.volumes)
        require(volume not in self.state.mounts(name))
        del self.state.volumes[name, volume]

    def volumes_of(self, name: str) -> list[VolumeName]:
        return [volume for volume in self.state.volumes if volume[0] == name]

    # ---- Repositories and previews ----

    def connection(self, name: str) -> Connection:
        connection = self.app(name).connection
        if connection is None:
            raise NotApplicable
        return connection

    def connect(self, name: str, grant: str) -> None:
        require(name not in self.state.apps or not self.app(name).connection)
        self.deploy(name, "page")
        self.app(name).connection = Connection(self.app(name).source, grant == "grant")

    def merge(self, name: str, change: str) -> None:
        connection = self.connection(name)
        self.deploy(name, change)
        connection.head = self.app(name).source

    def replace_token(self, name: str) -> None:
        """Every change to a connection deploys its branch again."""
        self.release(name, self.connection(name).head)

    def grant(self, name: str) -> None:
        require(not self.connection(name).grants_secret)
        self.connection(name).grants_secret = True
        self.replace_token(name)
        if preview := self.state.apps.get(f"{name}-pr-1"):
            preview.has_grant = True
            self.prediction.in_background.append(f"{name}-pr-1")

    def withdraw(self, name: str) -> None:
        require(self.connection(name).grants_secret)
        self.connection(name).grants_secret = False
        self.replace_token(name)
        self.withdraw_from(f"{name}-pr-1")
        self.withdraw_from(f"{name}-try")

    def withdraw_from(self, name: str) -> None:
        preview = self.state.apps.get(name)
        if preview and preview.has_grant and not preview.has_own_grant:
            preview.has_grant = False
            self.prediction.in_background.append(name)

    def disconnect(self, name: str) -> None:
        self.connection(name)
        self.withdraw_from(f"{name}-try")
        if f"{name}-pr-1" in self.state.apps:
            self.close(name)
        self.app(name).connection = None

    def pull_request(self, name: str) -> None:
        self.connection(name)
        self.deploy_preview(name, f"{name}-pr-1", has_own_grant=False)

    def close(self, name: str) -> None:
        self.remove(f"{name}-pr-1", "delete-volumes")
        self.prediction.in_background.append(f"{name}-pr-1")

    def preview(self, name: str, grant: str) -> None:
        self.deploy_preview(name, f"{name}-try", has_own_grant=grant == "grant")

    def preview_rm(self, name: str) -> None:
        self.remove(f"{name}-try", "delete-volumes")

    def deploy_preview(self, parent: str, name: str, has_own_grant: bool) -> None:
        """A preview has the app's manifest, but none of its variables, edits, domains or data."""
        connection = self.app(parent).connection
        self.release(name, self.next_commit(parent, "page", FIRST_COMMIT))
        preview = self.app(name)
        preview.has_own_grant = has_own_grant
        preview.has_grant = has_own_grant or bool(
            connection and connection.grants_secret
        )

    # ---- Projects, names and restarts ----

    def compose(self, change: str) -> None:
        for name in MEMBERS:
            self.release(name, self.next_commit(name, change, FIRST_COMPOSE_FILE))

    def project_backup(self, _how: str) -> None:
        apps = {name: deepcopy(self.app(name)) for name in MEMBERS}
        volume = self.mounted(MEMBERS[0], "data")
        volume.newest_backup = None
        self.state.project_backup = (apps, dict(volume.files))

    def project_restore(self, _project: str) -> None:
        """Unlike a rollback, it also takes back edits and secrets."""
        if self.state.project_backup is None:
            raise NotApplicable
        apps, files = deepcopy(self.state.project_backup)
        for name, app in apps.items():
            variables = [*app.variables.values(), *app.release.variables.values()]
            plain = {it.value for it in variables if not it.is_secret}
            require(not plain & self.state.secrets)
            app.history = {self.step.number: app.release}
            self.state.apps[name] = app
            self.state.kept_secrets.pop(name, None)
        self.state.volumes[MEMBERS[0], "data"] = Volume(files)

    def template_change(self, change: str) -> None:
        """No project changes with its catalogue."""
        manifest = dict((self.state.template or FIRST_COMPOSE_FILE).manifest)
        if change in KEYS:
            manifest[change] = self.step.value(change)
        self.state.template = Commit(self.step.value("page"), manifest)

    def project_update(self, _project: str) -> None:
        """Values, edits and data stay. The first one installs the template, and writes a file."""
        commit = self.state.template
        if commit is None:
            raise NotApplicable
        app = self.app_to_deploy(TEMPLATE_APP, commit)
        self.roll_out(app, Release(commit, dict(app.variables)))
        first = Volume({"a": self.step.value("text")})
        self.state.volumes.setdefault((TEMPLATE_APP, "data"), first)

    def project_set(self, _project: str) -> None:
        self.config_set(TEMPLATE_APP, "TITLE")

    def project_edit(self, key: str) -> None:
        self.set(TEMPLATE_APP, key)

    def project_rm(self, volumes: str) -> None:
        for name in MEMBERS:
            self.remove(name, volumes)

    def remove(self, name: str, volumes: str) -> None:
        if self.app(name).connection:
            self.disconnect(name)
        variables = self.state.apps.pop(name).variables
        if name in self.state.names_with_data and name not in PREVIEWS:
            secrets = {key: it for key, it in variables.items() if it.is_secret}
            self.state.kept_secrets[name] = secrets
        for volume in self.volumes_of(name):
            self.state.volumes[volume].newest_backup = None
            if volumes == "delete-volumes":
                del self.state.volumes[volume]

    def rename(self, old: str, new: str) -> None:
        """It is refused for an app with previews, and for a name that has a removed app's data."""
        require(new not in self.state.apps and new not in self.state.names_with_data)
        require(not {f"{old}-try", f"{old}-pr-1"} & self.state.apps.keys())
        if old in self.state.names_with_data:
            self.state.names_with_data ^= {old, new}

        self.state.apps[new] = self.app(old)
        del self.state.apps[old]
        for _, volume in self.volumes_of(old):
            self.state.volumes[new, volume] = self.state.volumes.pop((old, volume))
        for backup in self.state.backups.values():
            if backup.volume[0] == old:
                backup.volume = (new, backup.volume[1])

    def restart(self, name: str) -> None:
        self.app(name)

    def restart_node(self, _signal: str) -> None:
        require(self.state.apps)

    def leave(self, _data: str) -> None:
        """The worker comes and goes with an app of its own."""
        require(self.state.apps)
