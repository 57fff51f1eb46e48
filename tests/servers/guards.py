"""Healthy apps that a guard must leave alone, each beside a faulty one that the same guard must act on.

A scenario gets a new app, and returns whether all was right. `main.py` runs them."""

import json
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import runtimes
from client import nodectl, visit

COMMANDS = {
    "gunicorn": "python3 -m gunicorn --bind :8080 --timeout 600 guarded_app:app",
    "node": "node guarded.cjs",
}
VOLUME = 'volumes = ["data:/data"]'
OWN_CHECK = 'health = { http = "/", grace = "15s" }'
COMMAND_CHECK = 'health = { command = ["sh", "-c", "test $FAULT = none"], grace = "15s", start_interval = "1s" }'
UPTESTS = 'uptests = "/app/uptests"'
FAULTY_WORKER = '[process.worker]\ncommand = ["sh", "-c", "test $FAULT = none && exec sleep 9999"]\ncpu = "10m"'
# The data directory's disk. Its floor is a twentieth.
DISK = Path("disk")
DISK_BYTES = 6_000_000_000


@dataclass
class App:
    name: str
    server: str

    def deploy(self, version: str, toml: str = "", fault: str = "none", needs: str = "", flags: str = "") -> bool:
        """Builds a new image. `toml` continues [process.web]."""
        directory = Path(self.name)
        directory.mkdir(exist_ok=True)
        (directory / "Dockerfile").write_text(
            f"FROM {runtimes.TAG}\nWORKDIR /app\nENV VERSION={version} FAULT={fault} NEEDS={needs}\n"
            f"CMD {COMMANDS[self.server]} {flags}\n"
        )
        manifest = f'app = "{self.name}"\n[process.web]\nport = 8080\ncpu = "10m"\nmemory = "128MB"\n{toml}\n'
        (directory / "nodectl.toml").write_text(manifest)
        return nodectl("deploy", self.name).returncode == 0

    def deploy_with_short_timeout(self) -> bool:
        """A hang is then found after about 35 seconds."""
        return self.deploy("v1", f'[[route]]\nhost = "{self.name}.localhost"\ntimeout = "2s"') and self.serves("v1")

    def shell(self, script: str) -> bool:
        return nodectl("exec", f"{self.name}/web", "--", "sh", "-ec", script).returncode == 0

    def append(self, size: float) -> bool:
        return self.shell(f"python3 -c \"open('/data/rows', 'ab').write(bytes({int(size)}))\"")

    def serves(self, version: str, path: str = "/", seconds: float = 30) -> bool:
        return eventually(lambda: visit(self.name, path) == version, seconds)

    def browse(self, seconds: float, path: str = "/") -> None:
        eventually(lambda: visit(self.name, path) == "never", seconds)

    def set_key(self, value: str) -> bool:
        return nodectl("secret", "set", "KEY", "-a", self.name, stdin=value).returncode == 0

    def fail_for_a_while(self, client: "App") -> bool:
        """An outage of 25 seconds, during which `client` has visitors."""
        is_broken = self.shell(": >/tmp/broken")
        client.browse(25)
        is_fixed = self.shell("python3 -c \"__import__('os').remove('/tmp/broken')\"")
        client.browse(15)
        return is_broken and is_fixed

    def other(self, suffix: str) -> "App":
        return App(f"{self.name}-{suffix}", self.server)


def eventually(condition: Callable[[], bool], seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(0.2)
    return result


def has_alert(rule: str, app: App) -> bool:
    return any(rule in line and app.name in line for line in nodectl("alert", "ls").stdout.splitlines())


def import_finishes(app: App) -> bool:
    is_ready = app.deploy_with_short_timeout()
    visit(app.name, "/import")
    return is_ready and app.serves("v1", seconds=120) and app.shell("test -e /tmp/imported")


def migration_in_exec_finishes(app: App) -> bool:
    script = ": >/tmp/lock; sleep 50; python3 -c \"__import__('os').remove('/tmp/lock')\""
    with ThreadPoolExecutor() as pool:
        is_ready = app.deploy_with_short_timeout()
        migration = pool.submit(app.shell, script)
        app.browse(10)
        return is_ready and migration.result()


def forgotten_exec_raises_an_alert(app: App) -> bool:
    with ThreadPoolExecutor() as pool:
        is_ready = app.deploy_with_short_timeout()
        shell = pool.submit(app.shell, ": >/tmp/lock; until [ -e /tmp/exit ]; do sleep 1; done")
        app.browse(10)
        is_noticed = eventually(lambda: has_alert("too-few-replicas", app), 180)
        app.shell(": >/tmp/exit")
        return is_ready and is_noticed and shell.result() and app.serves("v1", seconds=120)


def deadlock_is_restarted(app: App) -> bool:
    is_locked = app.deploy_with_short_timeout() and app.shell(": >/tmp/lock") and visit(app.name) is None
    return is_locked and app.serves("v1", seconds=120)


def outage_keeps_the_release(app: App) -> bool:
    provider = app.other("provider")
    url = f"http://{provider.name}.internal/"
    is_ready = provider.deploy("v1") and app.deploy("v1", needs=url)
    app.browse(3)
    return is_ready and app.deploy("v2", needs=url) and provider.fail_for_a_while(app) and visit(app.name) == "v2"


def outage_keeps_a_new_secret(app: App) -> bool:
    provider = app.other("provider")
    is_ready = provider.deploy("v1") and app.deploy("v1", needs=f"http://{provider.name}.internal/")
    is_rotated = is_ready and app.set_key("leaked") and app.serves("leaked") and app.set_key("fresh")
    return is_rotated and provider.fail_for_a_while(app) and visit(app.name) == "fresh"


def late_errors_are_reverted(app: App) -> bool:
    is_ready = app.deploy("v1")
    app.browse(3)
    return is_ready and app.deploy("v2") and app.shell(": >/tmp/broken") and app.serves("v1", seconds=90)


def login_or_moved_page_is_no_fault(app: App) -> bool:
    is_locked = app.deploy("v1") and app.deploy("v2", fault="login") and visit(app.name, status=401) == "v2"
    return is_locked and app.deploy("v3", fault="moved") and app.serves("v3", "/items")


def release_that_rejects_all_is_refused(app: App) -> bool:
    return app.deploy("v1") and not app.deploy("v2", fault="rejects") and app.serves("v1")


def repeated_failing_url_reverts_nothing(app: App) -> bool:
    is_ready = app.deploy("v1") and app.serves("v1") and app.deploy("v2")
    app.browse(45, "/bug")
    return is_ready and visit(app.name) == "v2"


def api_without_a_front_page_is_reverted(app: App) -> bool:
    is_ready = app.deploy("v1", fault="moved")
    app.browse(10, "/items")
    is_broken = is_ready and app.deploy("v2", fault="moved") and app.shell(": >/tmp/broken")
    return is_broken and app.serves("v1", "/items", seconds=90)


def page_calls_its_new_endpoint(app: App) -> bool:
    flags = "--threads 2" if app.server == "gunicorn" else ""
    own_api = f"http://{app.name}.internal/api/v2"
    return app.deploy("v1") and app.deploy("v2", needs=own_api, flags=flags) and app.serves("v2")


def page_calls_a_missing_endpoint(app: App) -> bool:
    flags = "--threads 2" if app.server == "gunicorn" else ""
    old_api = f"http://{app.name}.internal/api/v1"
    return app.deploy("v1") and not app.deploy("v2", needs=old_api, flags=flags) and app.serves("v1")


def migrated_volume_keeps_the_release(app: App, toml: str = VOLUME) -> bool:
    is_kept = app.deploy("v1", toml) and app.deploy("v2", toml, "migrates") and app.serves("v2", "/api/v2")
    return is_kept and eventually(lambda: has_alert("deploy-failed", app), 30)


def untouched_volume_is_reverted(app: App, toml: str = VOLUME) -> bool:
    return app.deploy("v1", toml) and not app.deploy("v2", toml, "errors") and app.serves("v1")


def migrated_volume_outweighs_an_own_check(app: App) -> bool:
    return migrated_volume_keeps_the_release(app, f"{VOLUME}\n{OWN_CHECK}")


def own_check_reverts_an_untouched_volume(app: App) -> bool:
    return untouched_volume_is_reverted(app, f"{VOLUME}\n{OWN_CHECK}")


def migrated_volume_outweighs_a_command(app: App) -> bool:
    return migrated_volume_keeps_the_release(app, f"{VOLUME}\n{COMMAND_CHECK}")


def command_reverts_an_untouched_volume(app: App) -> bool:
    return untouched_volume_is_reverted(app, f"{VOLUME}\n{COMMAND_CHECK}")


def migrated_volume_outweighs_an_uptest(app: App) -> bool:
    return migrated_volume_keeps_the_release(app, f"{VOLUME}\nhealth = {{ tcp = true }}\n{UPTESTS}")


def uptest_reverts_an_untouched_volume(app: App) -> bool:
    return untouched_volume_is_reverted(app, f"{VOLUME}\nhealth = {{ tcp = true }}\n{UPTESTS}")


def maintenance_page_stays(app: App) -> bool:
    is_set = app.deploy("v1", VOLUME) and nodectl("config", "set", "MAINTENANCE=1", "-a", app.name).returncode == 0
    return is_set and eventually(lambda: visit(app.name, status=503) == "v1", 30)


def worker(status: int) -> str:
    return f'[process.worker]\ncommand = {json.dumps(["sh", "-c", f"sleep 3; exit {status}"])}\ncount = 3\ncpu = "10m"'


def worker_exits_with_0(app: App) -> bool:
    def seems_ill() -> bool:
        heading = nodectl("status", app.name).stdout.split()[:2]
        return heading != [app.name, "running"] or has_alert("crash-loop", app)

    is_deployed = app.deploy("v1", worker(0)) and app.deploy("v2", worker(0))
    return is_deployed and not eventually(seems_ill, 30) and visit(app.name) == "v2"


def worker_exits_with_1(app: App) -> bool:
    return not app.deploy("v1", worker(1)) or eventually(lambda: has_alert("crash-loop", app), 60)


def migrated_volume_outweighs_a_worker(app: App) -> bool:
    """The policy makes the worker fail its deployment only after the server has started."""
    return migrated_volume_keeps_the_release(app, f'{VOLUME}\n{FAULTY_WORKER}\nrestart = "on-failure"')


def worker_reverts_an_untouched_volume(app: App) -> bool:
    return untouched_volume_is_reverted(app, f"{VOLUME}\nhealth = {{ tcp = true }}\n{FAULTY_WORKER}")


def floors_free() -> float:
    usage = shutil.disk_usage(DISK)
    return usage.free / (usage.total / 20)


def floor_bytes() -> float:
    return shutil.disk_usage(DISK).total / 20


def fill_until(floors: float) -> None:
    """Another program takes the rest."""
    size = int((floors_free() - floors) * floor_bytes())
    subprocess.run(["fallocate", "-l", str(size), DISK / "other"], check=True)
    time.sleep(4)


def only_app_may_use_the_floor(app: App) -> bool:
    """Down to a quarter. It starts again as soon as there is space, and has not crashed."""
    is_ready = app.deploy("v1", VOLUME)
    fill_until(3.5)
    while floors_free() > 0.5 and app.append(floor_bytes() / 10):
        pass
    is_spared = eventually(lambda: "disk-floor" in nodectl("cluster", "show").stdout, 30) and app.serves("v1")

    while floors_free() > 0.1 and app.append(floor_bytes() / 30):
        time.sleep(0.2)
    is_held = eventually(lambda: "until there is space" in nodectl("status", app.name).stdout, 30)
    time.sleep(20)
    is_held = is_held and not has_alert("crash-loop", app)

    (DISK / "other").unlink()
    return is_ready and is_spared and is_held and app.serves("v1", seconds=15)


def slow_writer_may_use_the_floor(app: App) -> bool:
    """Although it has a neighbour, and has taken most of the space."""
    is_ready = app.deploy("v1", VOLUME) and app.other("provider").deploy("v1")
    fill_until(3.3)
    is_ready = is_ready and app.append((floors_free() - 1.02) * floor_bytes())
    time.sleep(12)
    while floors_free() > 0.98 and app.append(floor_bytes() / 500):
        time.sleep(1)
    time.sleep(4)
    return is_ready and floors_free() < 1 and visit(app.name) == "v1"


def hog_is_held_and_its_neighbour_is_not(app: App) -> bool:
    hog = app.other("hog")
    is_ready = app.deploy("v1", VOLUME) and hog.deploy("v1", VOLUME)
    fill_until(5)
    while floors_free() > 0.3 and hog.append(floor_bytes() / 10):
        time.sleep(0.1)
    is_held = floors_free() > 0.7

    is_saved = app.append(0.3 * floor_bytes())
    time.sleep(5)
    return is_ready and is_held and is_saved and visit(app.name) == "v1"


Scenario = Callable[[App], bool]

SCENARIOS: list[Scenario] = [
    import_finishes,
    migration_in_exec_finishes,
    forgotten_exec_raises_an_alert,
    deadlock_is_restarted,
    outage_keeps_the_release,
    outage_keeps_a_new_secret,
    late_errors_are_reverted,
    login_or_moved_page_is_no_fault,
    release_that_rejects_all_is_refused,
    repeated_failing_url_reverts_nothing,
    api_without_a_front_page_is_reverted,
    page_calls_its_new_endpoint,
    page_calls_a_missing_endpoint,
    migrated_volume_keeps_the_release,
    untouched_volume_is_reverted,
    migrated_volume_outweighs_an_own_check,
    own_check_reverts_an_untouched_volume,
    migrated_volume_outweighs_a_command,
    command_reverts_an_untouched_volume,
    migrated_volume_outweighs_an_uptest,
    uptest_reverts_an_untouched_volume,
    maintenance_page_stays,
    worker_exits_with_0,
    worker_exits_with_1,
    migrated_volume_outweighs_a_worker,
    worker_reverts_an_untouched_volume,
]
# Each needs the disk, and one node, to itself.
DISK_SCENARIOS: list[Scenario] = [
    only_app_may_use_the_floor,
    slow_writer_may_use_the_floor,
    hog_is_held_and_its_neighbour_is_not,
]


def exercise(scenario: Scenario, server: str) -> bool:
    number = (SCENARIOS + DISK_SCENARIOS).index(scenario)
    app = App(f"{server}-{number:02}", server)
    is_right = scenario(app)
    print(f"{scenario.__name__}, {server}: {'right' if is_right else 'WRONG'}", file=sys.stderr, flush=True)
    if not is_right:
        print(nodectl("why", app.name).stdout + nodectl("events", app.name).stdout, file=sys.stderr, flush=True)

    for name in app.name, f"{app.name}-provider", f"{app.name}-hog":
        nodectl("app", "stop", name)
    return is_right


def run(rows: list[str], nodes: int) -> dict[str, list[bool]]:
    """The result of each scenario in `rows`, or of all, for each server. No other app may be running."""
    with ThreadPoolExecutor(8) as pool:
        chosen = [scenario for scenario in SCENARIOS if scenario.__name__ in rows or not rows]
        runs = {scenario: [pool.submit(exercise, scenario, server) for server in COMMANDS] for scenario in chosen}
        results = {scenario.__name__: [run.result() for run in row] for scenario, row in runs.items()}

    for number in range(2, nodes + 1):
        nodectl("node", "cordon", f"node-{number}").check_returncode()
    for scenario in (scenario for scenario in DISK_SCENARIOS if scenario.__name__ in rows or not rows):
        for server in COMMANDS:
            results.setdefault(scenario.__name__, []).append(exercise(scenario, server))
            free_the_disk(nodes)
    return results


def free_the_disk(nodes: int) -> None:
    """Deletes what a scenario has written, so that the next one has the whole disk."""
    (DISK / "other").unlink(missing_ok=True)
    node = DISK / "data" if nodes == 1 else DISK / "data/nodes/node-1"
    for path in node.glob("volumes/default/*/data.1/data/*"):
        if path.is_file():
            path.unlink()
