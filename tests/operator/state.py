"""The model's state, and the pages that follow from it. `model.py` has the rules that change it."""

from dataclasses import dataclass, field, replace

from steps import ANY_APP, HOSTS, KEYS, MEMBERS, PREVIEWS, VOLUMES

# The value of the tenant's secret `mail-key`, which a manifest may name.
MAIL_KEY = "mail-secret-x"
PRESENT = "present"

# The keys of a manifest: those in KEYS with their values, and hosts, volumes and `mail-key` as PRESENT.
Settings = dict[str, str]
# The facts that a host shows about its container, by name.
Page = dict[str, str]
# An app and the name of one of its volumes.
VolumeName = tuple[str, str]


@dataclass(frozen=True)
class Commit:
    page: str
    manifest: Settings


@dataclass(frozen=True)
class Variable:
    value: str
    is_secret: bool


@dataclass(frozen=True)
class Edit:
    """`None` is an absent key."""

    replaced: str | None
    value: str | None


@dataclass(frozen=True)
class Release:
    commit: Commit
    variables: dict[str, Variable]


@dataclass
class Connection:
    head: Commit
    grants_secret: bool


@dataclass
class App:
    release: Release
    # The last commit in the developer's directory, which a rollback leaves alone.
    source: Commit
    # The variables of the next release.
    variables: dict[str, Variable] = field(default_factory=dict)
    edits: dict[str, Edit] = field(default_factory=dict)
    # The added domains and volumes that the manifest has since taken over. They still outlast a rollback.
    adopted: Settings = field(default_factory=dict)
    # By the number of the step that made each, oldest first.
    history: dict[int, Release] = field(default_factory=dict)
    connection: Connection | None = None
    # For a preview: whether it has the tenant's secret, and whether that was granted to it alone.
    has_grant: bool = True
    has_own_grant: bool = False

    def settings(self) -> Settings:
        edited = {key: edit.value for key, edit in self.edits.items()}
        merged = {**self.release.commit.manifest, **self.adopted, **edited}
        return {key: value for key, value in merged.items() if value is not None}

    def runs(self, release: Release) -> bool:
        """Whether the app would be the same with that release and its own edits."""
        return (
            release.commit.page == self.release.commit.page
            and release.variables == self.release.variables
            and replace(self, release=release).settings() == self.settings()
        )

    def values_of(self, variable: str) -> list[Variable]:
        releases = self.history.values()
        return [it.variables[variable] for it in releases if variable in it.variables]


@dataclass
class Volume:
    files: dict[str, str] = field(default_factory=dict)
    # The step that made the last backup since the volume was created or restored.
    newest_backup: int | None = None


@dataclass
class Backup:
    volume: VolumeName
    files: dict[str, str]


@dataclass
class State:
    apps: dict[str, App] = field(default_factory=dict)
    volumes: dict[VolumeName, Volume] = field(default_factory=dict)
    # By the number of the step that made each.
    backups: dict[int, Backup] = field(default_factory=dict)
    # The members and their files in the project's newest backup.
    project_backup: tuple[dict[str, App], dict[str, str]] | None = None
    # The version of the template that the catalogue has.
    template: Commit | None = None
    # The apps, also removed ones, that have had a volume, and so have automatic backups.
    names_with_data: set[str] = field(default_factory=set)
    # The secret variables of removed apps that have left data.
    kept_secrets: dict[str, dict[str, Variable]] = field(default_factory=dict)
    # The values that no command may print.
    secrets: set[str] = field(default_factory=lambda: {MAIL_KEY})

    def pages(self) -> dict[str, Page | None]:
        """The page of every host that the operator knows; `None` if nothing may answer there."""
        hosts = [f"{name}.localhost" for name in ANY_APP + PREVIEWS] + list(HOSTS)
        pages: dict[str, Page | None] = dict.fromkeys(hosts)
        for name in self.apps:
            for host in [f"{name}.localhost", *self.hosts(name)]:
                pages[host] = self.page(name)
        return pages

    def page(self, name: str) -> Page:
        app = self.apps[name]
        settings = app.settings()
        page = {"page": app.release.commit.page, "hostname": f"{name}-web-1"}
        page |= {key: settings[key] for key in KEYS if key in settings}
        page |= {key: it.value for key, it in app.release.variables.items()}
        if "mail-key" in settings and app.has_grant:
            page["MAIL_KEY"] = MAIL_KEY

        for volume in self.mounts(name):
            page[f"/{volume}"] = "mounted"
            files = self.volumes[volume_name(name, volume)].files
            page |= {f"/{volume}/{file}": text for file, text in files.items()}
        return page

    def hosts(self, name: str) -> list[str]:
        settings = {} if name in PREVIEWS else self.apps[name].settings()
        return [host for host in HOSTS if host in settings]

    def mounts(self, name: str) -> list[str]:
        settings = self.apps[name].settings() if name in self.apps else {}
        return [volume for volume in VOLUMES if volume in settings]


def volume_name(app: str, volume: str) -> VolumeName:
    """The members of the project share a volume, which is named after the first."""
    return (MEMBERS[0] if app in MEMBERS else app, volume)
