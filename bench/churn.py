#!/usr/bin/env python3
"""Containers come and go, 16 at a time, while shims and the node are killed at random: what is left?

An app is scaled from none to 16 instances and back until enough were made. In some rounds a shim gets
kill -9, its container is then replaced; in some the node process, which is started again and takes over
what runs. Looked at when nothing runs, after the first rounds and at the end: processes, mounts, control
groups, network namespaces, interfaces, elements of firewall sets, files beside the data that is kept,
open files and memory of the node. Everything happens in a network namespace of its own.

The rate is of the whole: decided, replicated, networked, reported. Beside it crun and podman make and
remove containers of the same image, 16 at a time, without a cluster; podman with a network too.

  cargo build --release && bench/churn.py [--containers 10000] [--seed 1] [--binary FILE]

Debian: busybox-static nftables; crun and podman for the comparison. Exits with 1 when something leaks."""

import argparse, collections, concurrent.futures, glob, itertools, json, os, pathlib, random, re, shutil, signal, subprocess, sys, tempfile, time
from common import *

AT_ONCE = 16
parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--containers", type=int, default=10_000)
parser.add_argument("--peers", type=int, default=320, help="containers that crun and podman make each; 0: none")
parser.add_argument("--seed", type=int, default=1)
parser.add_argument("--node-kills", type=float, default=0.02, help="the share of rounds in which the node is killed")
options = parser.parse_args()
own_network()
need("nft", "busybox")
dice = random.Random(options.seed)

MANIFEST = f"""
app = "churn"
image = "shop:1"

[process.worker]
command = ["sleep", "10000"]
count = 0
cpu = "10m"
memory = "32MB"
stop = {{ signal = "KILL" }}
"""


class Node:
    """The process, on a folder that outlives it."""

    def __init__(self, folder):
        self.data = f"{folder}/data"
        self.start()
        identity = pathlib.Path(self.data, "identity").read_text()
        self.tag = re.search(r"^node (\w{6})", identity, re.M)[1]

    def start(self):
        self.process = subprocess.Popen([NODECTL, "dev", "--data-dir", self.data, "--http", "127.0.0.1:8080"],
                                        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        if not any(line.startswith("ready") for line in iter(self.process.stdout.readline, "")):
            sys.exit("the node did not come up")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def ask(self, *args):
        return run(NODECTL, *args, env={**os.environ, "NODECTL_ADDR": f"unix://{self.data}/api.sock"})

    def instances(self):
        apps = json.loads(self.ask("status", "churn", "-o", "json"))["apps"]
        return apps[0]["instances"] if apps else []

    def scale(self, count):
        self.ask("scale", f"worker={count}", "-a", "churn", *(["--detach"] if DETACH else []))
        settled = lambda: [i["ready"] and i["desired"] == "run" for i in self.instances() if i.get("phase") != "gone"]
        until(f"{count} instances", lambda: sum(settled()) == count and (count or not self.shims()), 180)

    def shims(self):
        return [pid for pid, line in processes() if " shim" in line and f"nodectl/{self.tag}" in line]

    def footprint(self):
        """Everything that a container could leave, each kind as a number."""
        ours = [pid for pid, line in processes() if self.tag in line or self.data in line]
        groups = [path for path, folders, _ in os.walk("/sys/fs/cgroup") if f"nodectl-{self.tag}" in path]
        return {
            "processes": len(ours),
            "mounts": pathlib.Path("/proc/self/mountinfo").read_text().count(self.tag)
            + pathlib.Path("/proc/self/mountinfo").read_text().count(self.data),
            "control groups": len(groups),
            "network namespaces": len({inode for inode in map(namespace, glob.glob("/proc/[0-9]*/ns/net")) if inode}),
            "interfaces": len(os.listdir("/sys/class/net")) if os.path.isdir("/sys/class/net") else 0,
            "links": len(run("ip", "-o", "link").splitlines()),
            "firewall lines": len(run("nft", "list", "ruleset").splitlines()),
            "run files": sum(len(files) + len(folders) for _, folders, files in os.walk(f"/run/nodectl/{self.tag}")),
            "id ranges": len(os.listdir("/run/nodectl/ids")) if os.path.isdir("/run/nodectl/ids") else 0,
            "writable layers": len(os.listdir(f"{self.data}/scratch")),
            "log folders": len(glob.glob(f"{self.data}/logs/*/*")),
            **self.open_files(),
            "threads of the node": len(os.listdir(f"/proc/{self.process.pid}/task")),
        }

    def open_files(self):
        """Counted by what they are: their names without numbers. Segments of Raft's log are data that is kept."""
        names = filter(None, map(namespace, glob.glob(f"/proc/{self.process.pid}/fd/*")))
        names = (name for name in names if not name.endswith(".wal"))
        return collections.Counter("open " + re.sub(r"\d+", "N", name.removeprefix(self.data)) for name in names)

    def memory_mb(self):
        """Anonymous memory of the node process, which is what it keeps."""
        text = pathlib.Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(r"^RssAnon:\s+(\d+)", text, re.M)[1]) / 1024


def namespace(path):
    try:
        return os.readlink(path)
    except OSError:
        return None


def processes():
    for path in glob.glob("/proc/[0-9]*/cmdline"):
        try:
            yield int(path.split("/")[2]), pathlib.Path(path).read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            pass


DETACH = "--detach" in subprocess.run([NODECTL, "scale", "--help"], capture_output=True, text=True).stdout


def churn(node):
    """Made, seconds, kills of shims and of the node, and memory after each round of each life of the node."""
    made = shims = nodes = 0
    begun, lives, first = time.monotonic(), [[]], None
    for round_ in itertools.count(1):
        node.scale(AT_ONCE)
        made += AT_ONCE
        if dice.random() < 0.3:
            for pid in dice.sample(node.shims(), 2):
                os.kill(pid, signal.SIGKILL)
                shims += 1
                made += 1
        if dice.random() < options.node_kills:
            node.kill()
            node.start()
            nodes += 1
            lives.append([])
        node.scale(0)
        lives[-1].append(node.memory_mb())
        if round_ == 5:
            first = settle(node, None)
        if round_ % 10 == 0:
            print(f"  {made} containers, {made / (time.monotonic() - begun):.1f}/s, node {lives[-1][-1]:.1f} MB", flush=True)
        if made >= options.containers and round_ > 5:
            return made, time.monotonic() - begun, shims, nodes, lives, first


def settle(node, wanted):
    """The footprint once it is as `wanted`, or as it is after a while."""
    for _ in range(100):
        now = node.footprint()
        if wanted is not None and all(now[kind] <= wanted.get(kind, 0) for kind in now):
            break
        time.sleep(0.1)
    return now


def peers(folder, archive):
    """Containers a second of crun and podman, as many at a time."""
    rates = {}
    root = pathlib.Path(folder, "bundle/rootfs")
    (root / "bin").mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin/true")
    for name in ("proc", "dev", "sys"):
        (root / name).mkdir()
    if shutil.which("crun"):
        run("crun", "spec", cwd=root.parent)
        config = json.loads((root.parent / "config.json").read_text())
        config["process"].update(terminal=False, args=["/bin/true"], rlimits=[])
        (root.parent / "config.json").write_text(json.dumps(config))
        rates["crun run"] = rate(lambda n: ["crun", "run", "--bundle", str(root.parent), f"churn-{os.getpid()}-{n}"])
    if shutil.which("podman"):
        podman = ["podman", "--root", f"{folder}/podman", "--runroot", f"{folder}/podman-run", "--storage-driver", "vfs",
                  "--cgroup-manager", "cgroupfs", "--runtime", "crun"]
        run(*podman, "load", "-i", archive)
        image = run(*podman, "images", "-q").split()[0]
        one = [*podman, "run", "--rm", "--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1000:1000"]
        for network in ("none", "bridge"):
            rates[f"podman run, network {network}"] = rate(lambda n: [*one, "--network", network, image, "true"])
    return rates


def rate(command):
    """`None` where it does not work here: crun refuses some hosts with hybrid control groups."""
    call = lambda n: subprocess.run([*WITHOUT_V2, *command(n)], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    first = call("first")
    if first.returncode != 0:
        print(f"  {command(0)[0]} does not run here: {first.stderr.strip().splitlines()[-1:]}")
        return None
    begun = time.monotonic()
    with concurrent.futures.ThreadPoolExecutor(AT_ONCE) as pool:
        failed = sum(done.returncode != 0 for done in pool.map(call, range(options.peers)))
    return (options.peers - failed) / (time.monotonic() - begun)


folder = tempfile.mkdtemp(prefix="bench-churn-")
node = None
try:
    archive = busybox_archive(f"{folder}/shop.tar")
    node = Node(folder)
    node.ask("image", "load", archive)
    manifest = pathlib.Path(folder, "nodectl.toml")
    manifest.write_text(MANIFEST)
    node.ask("deploy", "-f", str(manifest))
    print(machine())
    made, seconds, shims, nodes, lives, first = churn(node)
    last = settle(node, first)
    leaks = {kind: (first.get(kind, 0), last[kind]) for kind in last if last[kind] > first.get(kind, 0)}
    print(f"{made} containers in {seconds:.0f} s: {made / seconds:.1f}/s; killed {shims} shims and the node {nodes} times")
    # A node that was started again has read its log: each life is compared with itself.
    longest = max(lives, key=len)
    tenth = max(1, len(longest) // 10)
    print(f"memory of the node, in its longest life of {len(longest)} rounds: {median(longest[tenth : 3 * tenth]):.1f} MB early, "
          f"{median(longest[-tenth:]):.1f} MB at the end")
    print("left behind: " + (", ".join(f"{kind} {a} -> {b}" for kind, (a, b) in leaks.items()) or "nothing"))
    if options.peers:
        for name, one in peers(folder, archive).items():
            print(f"{name}: {one:.1f}/s" if one else f"{name}: not measured")
    sys.exit(1 if leaks else 0)
finally:
    if node:
        if node.process.poll() is None:
            node.process.send_signal(signal.SIGINT)
            node.process.wait(120)
        for pid, line in processes():
            if f"nodectl/{node.tag}" in line:
                os.kill(pid, signal.SIGKILL)
    shutil.rmtree(folder, ignore_errors=True)
