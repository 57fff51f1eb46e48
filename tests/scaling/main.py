"""Follows docs/scaling-groups.md: the group goes from two workers to four and to one, and no request may fail.

moto boots nothing, so a machine of the lab stands in for each instance, and runs its user data. Start it with `run`.
"""

import json
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import moto
import yaml

from balancers import BALANCERS, HOME, Load
from stack import Stack

SERVERS = [1, 2, 3]
WORKERS = [4, 5, 6, 7]
# Each app's number of instances.
APPS = {"single": 1, "shop": 4}
# busybox closes the connection after a script without saying so, and a POST that meets that close cannot be repeated.
PAGE = "#!/busybox sh\necho Content-Type: text/plain\necho Connection: close\necho Content-Length: 6\necho\necho hello\n"


def run(*command, text=""):
    return subprocess.run(
        command, input=text, stdout=subprocess.PIPE, text=True, check=True
    ).stdout


def nodectl(*arguments):
    return run("as_user", "nodectl", *arguments)


def write(machine, path, text):
    run("on", str(machine), "install", "-D", "/dev/stdin", path, text=text)


def wait_for(description, condition):
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, (
            f"timed out: {description}\n{nodectl('node', 'ls')}"
        )
        time.sleep(0.5)


def create_cluster(stack):
    addresses = (f"op@10.99.0.1{number}" for number in SERVERS)
    _, *arguments = re.sub(
        r"admin@\S+", lambda _: next(addresses), stack.output("CreateCluster")
    ).split()
    nodectl(*arguments, "--ssh-option", "Compression=no")


def boot(machine, instance):
    """Does the work of cloud-init."""
    write(machine, "/usr/local/bin/cloud-init", f"#!/bin/sh\necho {instance.zone}\n")
    configuration = yaml.safe_load(instance.user_data)
    for file in configuration["write_files"]:
        write(machine, file["path"], file["content"])
    for command in configuration["runcmd"]:
        run("on", str(machine), *command)


class Group:
    """The lab's machines that stand in for the group's instances."""

    def __init__(self, stack):
        self.stack = stack
        self.unused = list(WORKERS)
        self.machines = {}

    def follow(self):
        """Starts and stops machines, all at once, until they match the stack."""
        workers = self.stack.workers()
        with ThreadPoolExecutor(len(WORKERS)) as pool:
            ended = [
                self.machines.pop(name)
                for name in self.machines.keys() - workers.keys()
            ]
            jobs = [
                pool.submit(run, "on", str(machine), "systemctl", "poweroff")
                for machine in ended
            ]
            for name in workers.keys() - self.machines.keys():
                self.machines[name] = self.unused.pop(0)
                jobs.append(pool.submit(boot, self.machines[name], workers[name]))
            for job in jobs:
                job.result()

        nodes = {
            node["name"]: node
            for node in json.loads(nodectl("node", "ls", "-o", "json"))["nodes"]
        }
        machines = [*SERVERS, *self.machines.values()]
        assert nodes.keys() == {f"machine-{number}" for number in machines}, (
            nodes.keys()
        )
        for name, number in self.machines.items():
            assert nodes[f"machine-{number}"]["zone"] == workers[name].zone
        return machines

    def resize(self, size):
        print(f"check: the group goes from {len(self.machines)} workers to {size}")
        self.stack.resize(size)
        machines = self.follow()
        assert len(machines) == len(SERVERS) + size
        wait_for(
            "the balancers' lists",
            lambda: all(it.is_loaded(machines) for it in BALANCERS),
        )


def deploy_apps():
    source = HOME / "app"
    (source / "www/cgi-bin").mkdir(parents=True)
    (source / "www/cgi-bin/page").write_text(PAGE)
    (source / "www/cgi-bin/page").chmod(0o755)
    shutil.copy("/bin/busybox", source)
    (source / "Dockerfile").write_text("FROM scratch\nCOPY busybox /\nCOPY www /www\n")
    nodectl("image", "build", "app", "-t", "app:1")

    for app, count in APPS.items():
        (HOME / f"{app}.toml").write_text(
            f"app = '{app}'\nimage = 'app:1'\n[process.web]\ncount = {count}\nport = 8080\nmemory = '32MB'\n"
            "command = ['/busybox', 'httpd', '-f', '-p', '8080', '-h', '/www']\nwhere.nodectl-disposable = 'true'\n"
            f"[[route]]\nhost = '{app}.test'\n"
        )
        nodectl("deploy", "-f", f"{app}.toml")


@moto.mock_aws
def main():
    print(
        "check: the stack's output creates the cluster, and the group's user data adds two workers"
    )
    stack = Stack()
    create_cluster(stack)
    stack.add_group(nodectl("node", "add", "--cloud-init", "--disposable"))
    group = Group(stack)
    group.follow()
    deploy_apps()

    for balancer in BALANCERS:
        balancer.run()
    load = Load(APPS)
    group.resize(4)
    # This spreads the instances over the new workers sooner than rebalancing would.
    nodectl("restart", "shop")
    print(nodectl("status", "shop"), nodectl("status", "single"))
    group.resize(1)

    results = load.finish()
    print(results)
    assert results.keys() == {(balancer.format, "served") for balancer in BALANCERS}
    print("all checks passed")


if __name__ == "__main__":
    main()
