"""The steps that the operator can take, and their text form.

A step is a line such as `12 domain-add shop one.test`. Its number makes its values unique, and lets later steps
refer to its release or backup. So a list keeps its meaning when steps are taken out of it.
"""

from dataclasses import dataclass

# The pools are small, so that steps meet and names are reused.
APPS = ("shop", "blog", "wiki")
PROJECT = "team"
MEMBERS = ("team-api", "team-web")
# A project from a template, and its only app.
TEMPLATE = "notes"
TEMPLATE_APP = "notes-web"
PREVIEWS = tuple(f"{app}-{suffix}" for app in APPS for suffix in ("try", "pr-1"))
HOSTS = ("one.test", "two.test", "three.test")
KEYS = ("color", "hostname")
# Neither name suggests a password, so `config set` stores a plain value.
VARIABLES = ("LICENCE", "TITLE")
VOLUMES = ("data", "uploads")
FILES = ("a", "b")
# A new commit changes the page, and may also change, add or remove one key of the manifest.
CHANGES = ("page", "page", "page", *KEYS, "one.test", "data", "mail-key")
# Stand for the number of an earlier step.
RELEASE, BACKUP = ("RELEASE",), ("BACKUP",)

ANY_APP = APPS + MEMBERS

# By feature, each verb with its weight and the choices for its arguments.
Verb = tuple[int, list[tuple[str, ...]]]
FEATURES: dict[str, dict[str, Verb]] = {
    "deploys": {
        "deploy": (4, [APPS, CHANGES]),
        "push": (3, [APPS, CHANGES]),
        "apply": (1, [APPS, CHANGES]),
        "fail": (1, [APPS, ("crash", "migration")]),
        "rollback": (3, [ANY_APP, RELEASE]),
        "rollback-previous": (2, [ANY_APP]),
    },
    "edits": {
        "set": (3, [ANY_APP, KEYS]),
        "unset": (1, [ANY_APP, KEYS]),
        "domain-add": (4, [ANY_APP, HOSTS]),
        "domain-rm": (2, [ANY_APP, HOSTS]),
        "mount": (3, [APPS, VOLUMES]),
        "unmount": (1, [APPS, VOLUMES]),
        "export": (1, [APPS]),
        "discard-edits": (1, [APPS]),
    },
    "variables": {
        "config-set": (4, [ANY_APP, VARIABLES]),
        "config-import": (2, [ANY_APP, VARIABLES]),
        "config-unset": (2, [ANY_APP, VARIABLES]),
        "secret-set": (3, [ANY_APP, VARIABLES]),
        "secret-import": (1, [ANY_APP, VARIABLES]),
        "secret-from-plain": (5, [ANY_APP, VARIABLES]),
        "secret-rm": (2, [ANY_APP, VARIABLES]),
        "inspect": (2, [ANY_APP]),
    },
    "data": {
        "write": (8, [ANY_APP + PREVIEWS, VOLUMES, FILES]),
        "backup": (6, [ANY_APP, VOLUMES]),
        "restore": (4, [BACKUP]),
        "restore-to": (2, [BACKUP, APPS, VOLUMES]),
        "restore-newest": (6, [ANY_APP, VOLUMES]),
        "volume-rm": (1, [APPS, VOLUMES]),
    },
    "previews": {
        "connect": (4, [APPS, ("grant", "no-grant")]),
        "merge": (3, [APPS, CHANGES]),
        "replace-token": (1, [APPS]),
        "grant": (2, [APPS]),
        "withdraw": (3, [APPS]),
        "disconnect": (1, [APPS]),
        "pull-request": (4, [APPS]),
        "close": (2, [APPS]),
        "preview": (2, [APPS, ("grant", "no-grant")]),
        "preview-rm": (2, [APPS]),
    },
    "projects": {
        "compose": (4, [("page", "hostname")]),
        "project-rm": (1, [("keep-volumes", "delete-volumes")]),
        "project-backup": (3, [("running", "stopped")]),
        "project-restore": (3, [(PROJECT,)]),
        "template-change": (5, [("page", "hostname")]),
        "project-update": (6, [(TEMPLATE,)]),
        "project-set": (6, [(TEMPLATE,)]),
        "project-edit": (4, [("hostname",)]),
    },
    "names": {
        "rename": (3, [APPS, APPS]),
        "remove": (2, [APPS, ("keep-volumes", "delete-volumes")]),
    },
    "restarts": {
        "restart": (1, [ANY_APP]),
        "restart-node": (2, [("SIGTERM", "SIGKILL")]),
        "leave": (1, [("trash",)]),
    },
}
VERBS = {name: verb for verbs in FEATURES.values() for name, verb in verbs.items()}
# These stop or back up a whole project, or start a node, so the low seeds of CI leave them out.
SLOW_VERBS = {
    "leave",
    "project-backup",
    "project-restore",
    "template-change",
    "project-update",
    "project-set",
    "project-edit",
}
FIRST_SLOW_SEED = 1000


@dataclass(frozen=True)
class Step:
    number: int
    verb: str
    arguments: tuple[str, ...]

    def __str__(self) -> str:
        return " ".join([str(self.number), self.verb, *self.arguments])

    @property
    def method(self) -> str:
        """The name of its method in the model and in the driver."""
        return self.verb.replace("-", "_")

    def value(self, kind: str) -> str:
        """A value that no other step uses, and that is not part of another one."""
        return f"{kind}{self.number}x"


def parse(text: str) -> list[Step]:
    """Reads one step a line, and skips comments, which start with `#`."""
    steps = []
    for line in text.splitlines():
        match line.partition("#")[0].split():
            case []:
                pass
            case [number, verb, *arguments] if is_step(number, verb, arguments):
                steps.append(Step(int(number), verb, tuple(arguments)))
            case _:
                raise ValueError(f"invalid step {line!r}: see steps.py")
    return steps


def is_step(number: str, verb: str, arguments: list[str]) -> bool:
    return number.isdigit() and verb in VERBS and len(arguments) == len(VERBS[verb][1])
