"""The machines and the cluster that fleet.py measures. Start at `open_fleet`.

Each machine is a set of namespaces on a bridge that has no way out. The first ones are servers, and the zones alternate.
"""

import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from common import NODECTL, busybox_archive

Json = dict[str, Any]
Metrics = dict[str, float]

ZONES = "abc"
GATEWAY = "10.77.0.254"
NODES_MAX = 250
FREE_MEMORY_MIN_MB = 1024
JOINS_AT_ONCE = 8
DEPLOYS_AT_ONCE = 4
SLEEPERS_AT_ONCE = 25  # A new app makes each proxy rebuild its table. Simultaneous ones share that cost.
WAIT_MAX_S = 300
SERVER_NICENESS = -15


class Failure(Exception):
    """A call or a command of nodectl failed."""


def shell(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def wait_until(description: str, condition: Callable[[], object], pause_s: float = 0.5) -> float:
    """Returns the seconds until `condition` held."""
    started = time.monotonic()
    while time.monotonic() - started < WAIT_MAX_S:
        with suppress(Failure):
            if condition():
                return time.monotonic() - started
        time.sleep(pause_s)
    raise Failure(f"timed out waiting for {description}")


def proc_field(path: str, name: str) -> int:
    found = re.search(rf"^{name}:\s+(\d+)", Path(path).read_text(), re.MULTILINE)
    return int(found[1]) if found else 0


def cpu_ms(pid: int) -> float:
    process_clock = (~pid << 3) | 2  # What clock_getcpuclockid(3) returns.
    return time.clock_gettime(process_clock) * 1000


def require_memory() -> None:
    if proc_field("/proc/meminfo", "MemAvailable") // 1024 < FREE_MEMORY_MIN_MB:
        raise Failure("the host is short of memory")


def children(pid: int) -> list[int]:
    found: list[int] = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(OSError):
            found += map(int, (task / "children").read_text().split())
    return found


class Machine:
    """Network, mount, host name and process namespaces, and a data directory that outlives them."""

    def __init__(self, number: int, root: Path, binary: str) -> None:
        self.root = root
        self.binary = binary
        self.name = f"m{number}"
        self.zone = ZONES[(number - 1) % len(ZONES)]
        self.address = f"10.77.0.{number}"
        self.mac = f"02:00:00:00:00:{number:02x}"
        self.data = root / self.name
        self.log = root / f"{self.name}.log"
        self.init = 0
        self.cgroup_tags: set[str] = set()

    def power_on(self) -> None:
        # The first process reads a pipe from this program, so the machine cannot outlive it.
        unshare = ["unshare", "--net", "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        self.holder = subprocess.Popen(
            [*unshare, "bash", "-c", "echo; cat <&0 & wait"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        assert self.holder.stdout
        self.holder.stdout.readline()
        self.init = children(self.holder.pid)[0]
        self.link = f"v{self.init}"
        shell(f"ip link add {self.link} master br0 up type veth peer name eth0 netns {self.init}")
        self.shell(f"""
            mount --bind resolv.conf /etc/resolv.conf
            mount -t tmpfs tmpfs /run
            echo {self.name} >/proc/sys/kernel/hostname
            ip link set lo up
            ip link set eth0 address {self.mac} up
            ip address add {self.address}/24 dev eth0
            ip -batch neighbours
            ip route add default via {GATEWAY}""")

    def kill(self) -> None:
        with suppress(OSError):
            names = os.listdir(f"/proc/{self.init}/root/run/nodectl")
            self.cgroup_tags.update(name for name in names if re.fullmatch("[0-9a-z]{6}", name))
        with suppress(ProcessLookupError):
            os.kill(self.init, signal.SIGKILL)
        self.init = 0

    def inside(self, *command: str) -> list[str]:
        enter = ["nsenter", f"--target={self.init}", "-n", "-m", "-u", "-p", f"--wdns={self.root}"]
        variables = [
            "PATH=/usr/sbin:/usr/bin",
            f"HOME={self.root}",
            f"NODECTL_ADDR=unix://{self.data}/api.sock",
            "NODECTL_NO_DOCKER_HUB=1",
        ]
        return [*enter, "env", "-i", *variables, *command]

    def shell(self, script: str) -> str:
        return subprocess.check_output(self.inside("sh", "-ec", script), text=True)

    def cli(self, *arguments: str) -> str:
        command = self.inside("timeout", "120", self.binary, *arguments)
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
        if done.returncode:
            raise Failure((done.stdout + done.stderr)[-600:])
        return done.stdout

    def call(self, method: str, request: Json | None = None, timeout_s: float = WAIT_MAX_S) -> Json:
        """Calls a unary method of the JSON API on this server's socket."""
        connection = http.client.HTTPConnection("localhost")
        try:
            with socket.socket(socket.AF_UNIX) as connection.sock:
                connection.sock.settimeout(timeout_s)
                connection.sock.connect(str(self.data / "api.sock"))
                connection.request("POST", f"/api/v1/{method}", json.dumps(request or {}))
                reply: Json = json.load(connection.getresponse())
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method}: {error!r}") from error
        if "error" in reply:
            raise Failure(f"{method}: {reply['error']}")
        return reply

    def start(self, *arguments: str) -> None:
        command = self.inside(self.binary, *arguments, "--data-dir", str(self.data))
        with self.log.open("a") as log:
            self.launcher = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def enrol(self, *arguments: str) -> None:
        """Runs `init` or `join`, and waits until the node is ready."""
        require_memory()
        self.power_on()
        self.start(*arguments, "--zone", self.zone)
        wait_until(f"{self.name} to start", lambda: re.search("(?m)^(ready|error)", self.log.read_text()), 0.05)
        if re.search("(?m)^error", self.log.read_text()):
            raise Failure(f"{self.name} did not start: {self.log.read_text()[-400:]}")

    def daemons(self) -> tuple[int, int]:
        """The process ids of the node and of its proxy."""
        node = children(self.launcher.pid)[0]
        for pid in children(node) + children(self.init):
            with suppress(OSError):
                if "proxy" in Path(f"/proc/{pid}/cmdline").read_text():
                    return node, pid
        raise Failure(f"{self.name} has no proxy")

    def raise_priority(self) -> None:
        """On a saturated host, a server would get only one node's share of the CPU, although it serves all of them."""
        os.setpriority(os.PRIO_PGRP, self.launcher.pid, SERVER_NICENESS)
        # With autogroups, the kernel first divides the CPU between sessions.
        with suppress(FileNotFoundError):
            Path(f"/proc/{self.launcher.pid}/autogroup").write_text(str(SERVER_NICENESS))

    def counters(self) -> Metrics:
        node, proxy = self.daemons()
        link = Path(f"/proc/{node}/net/dev").read_text().split("eth0:")[1].split()
        node_cpu_ms = cpu_ms(node)
        proxy_cpu_ms = cpu_ms(proxy)
        return {
            "cpu_ms": node_cpu_ms + proxy_cpu_ms,
            "node_cpu_ms": node_cpu_ms,
            "proxy_cpu_ms": proxy_cpu_ms,
            "written_kb": proc_field(f"/proc/{node}/io", "write_bytes") / 1000,
            "received_kb": int(link[0]) / 1000,
            "sent_kb": int(link[8]) / 1000,
        }

    def request(self, app: str) -> str:
        """Returns the status of the response, or the kind of error."""
        connection = http.client.HTTPConnection(self.address, timeout=30)
        try:
            connection.request("GET", "/", headers={"Host": f"{app}.localhost"})
            return str(connection.getresponse().status)
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__
        finally:
            connection.close()


def power_off(machines: list[Machine]) -> None:
    """Cuts the links first, so that no peer sees a connection close."""
    commands = "".join(f"link set {machine.link} nomaster\n" for machine in machines)
    subprocess.run(["ip", "-force", "-batch", "-"], input=commands, text=True, check=False)
    for machine in machines:
        machine.kill()


def boot(machines: list[Machine]) -> None:
    for machine in machines:
        machine.holder.wait()
        machine.power_on()
    for machine in machines:
        machine.start("node", "run")


class Fleet:
    def __init__(self, nodes: int, servers: int, root: Path) -> None:
        self.root = root
        self.machines = [Machine(number + 1, root, os.path.abspath(NODECTL)) for number in range(nodes)]
        self.servers = self.machines[:servers]
        self.workers = self.machines[servers:]
        self.counts: dict[str, int] = {}

    def running(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.init]

    def call(self, method: str, request: Json | None = None) -> Json:
        return self.running()[0].call(method, request)

    def leader(self) -> Machine:
        name = self.call("Cluster/Status")["leader"]
        for server in self.servers:
            if server.name == name:
                return server
        raise Failure("there is no leader")

    def ready_instances(self) -> dict[str, str]:
        """From the id of each ready instance on a running machine to that machine's name."""
        listing = self.call("Apps/List")
        running = {machine.name for machine in self.running()}
        names = {node["id"]: node["name"] for node in listing["nodes"] if node["name"] in running}
        return {
            instance["id"]: names[instance["node_id"]]
            for app in listing["apps"]
            for instance in app["instances"]
            if instance["node_id"] in names
            and instance["desired"] == "DESIRED_RUN"
            and instance["observed"]["ready"]
        }

    def wait_for_instances(self) -> float:
        wanted = sum(self.counts.values())
        pause_s = max(0.5, wanted / 300)  # A listing is itself a load.
        return wait_until(f"{wanted} ready instances", lambda: len(self.ready_instances()) >= wanted, pause_s)

    def wait_for_nodes(self) -> None:
        def is_current() -> bool:
            nodes = [view["node"] for view in self.call("Nodes/List")["nodes"]]
            up = {node["name"] for node in nodes if node["status"] == "NODE_STATUS_UP"}
            return up == {machine.name for machine in self.running()}

        wait_until("exactly the running nodes to be up", is_current)

    def deploy(self, app: str, count: int | None, settings: str = "") -> float:
        """Deploys a new release with these further lines for its process, and returns the seconds that it took."""
        require_memory()
        self.counts[app] = count or 0
        text = f"""
            app = "{app}"
            image = "shop:1"
            env.STAMP = "{time.time()}"
            [process.web]
            {"" if count is None else f"count = {count}"}
            port = 8080
            cpu = "1m"
            memory = "16MB"
            {settings}"""

        started = time.monotonic()
        reply = self.call("Apps/Deploy", {"manifest": {"file_name": "nodectl.toml", "text": text}})
        end = self.call("Waits/ForDeployment", {"app": app, "deployment": reply["deployment"]})
        if end["deployment"]["status"] != "DEPLOYMENT_STATUS_DONE":
            raise Failure(f"the deploy of {app} ended as {end['deployment']['status']}")
        return time.monotonic() - started

    def fill(self, instances: int, per_app: int = 5) -> None:
        """Adds idle apps."""
        counts = {f"app{first}": min(per_app, instances - first) for first in range(0, instances, per_app)}
        with ThreadPoolExecutor(DEPLOYS_AT_ONCE) as pool:
            list(pool.map(self.deploy, counts, counts.values()))

    def fill_with_sleepers(self, apps: int) -> None:
        """Adds apps until `apps` of them have scaled to zero."""
        names = {f"sleeper{number}" for number in range(apps)}

        def deploy(app: str) -> None:
            self.deploy(app, None, 'autoscale = { min = 0, max = 1, idle_after = "1s" }')

        def are_asleep() -> bool:
            instances = (each for app in self.call("Apps/List")["apps"] for each in app["instances"])
            return sum(1 for _ in instances) <= sum(self.counts.values())

        with ThreadPoolExecutor(SLEEPERS_AT_ONCE) as pool:
            list(pool.map(deploy, names - self.counts.keys()))
        wait_until("the apps to sleep", are_asleep, 2)

    def times_marked_down(self) -> Counter[str]:
        logs = "".join(server.log.read_text() for server in self.servers if server.log.exists())
        return Counter(re.findall(r"changing node status node=(\S+) status=Down", logs))


def join(fleet: Fleet) -> None:
    first = fleet.machines[0]
    first.enrol("init")
    tokens = {
        kind: json.loads(first.cli("user", "token", "add", "--kind", kind, "-o", "json"))["token"]
        for kind in ("server", "worker")
    }

    def enrol(machine: Machine) -> None:
        kind = "server" if machine in fleet.servers else "worker"
        machine.enrol("join", first.address, "--token", tokens[kind], "--label", f"kind={kind}")

    for server in fleet.servers[1:]:
        enrol(server)
    for server in fleet.servers:
        server.raise_priority()
    with ThreadPoolExecutor(JOINS_AT_ONCE) as pool:
        list(pool.map(enrol, fleet.workers))
    first.cli("image", "load", busybox_archive(str(fleet.root / "shop.tar")))


def clean_up(fleet: Fleet) -> None:
    running = fleet.running()
    power_off(running)
    for machine in running:
        machine.holder.wait()

    tags = {tag for machine in fleet.machines for tag in machine.cgroup_tags}
    for path, _, _ in os.walk("/sys/fs/cgroup", topdown=False):
        if "nodectl" in path and tags.intersection(re.split("[/.-]", path)):
            with suppress(OSError):
                os.rmdir(path)

    shutil.rmtree(fleet.root)
    shell("ip link delete br0")


@contextmanager
def open_fleet(nodes: int, servers: int) -> Iterator[Fleet]:
    """Yields a cluster without apps. The caller must be in a network namespace of its own."""
    fleet = Fleet(nodes, servers, Path(tempfile.mkdtemp(prefix="bench-fleet-")))
    (fleet.root / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
    # Without ARP, a loss is as silent as behind a router, and the kernel's shared neighbour table cannot overflow.
    neighbours = (f"neigh add {each.address} lladdr {each.mac} dev eth0\n" for each in fleet.machines)
    (fleet.root / "neighbours").write_text("".join(neighbours))
    shell(f"""
        ip link add br0 address 02:00:00:00:02:54 up type bridge
        ip address add {GATEWAY}/24 dev br0""")

    try:
        join(fleet)
        yield fleet
    finally:
        clean_up(fleet)
