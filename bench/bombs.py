#!/usr/bin/env python3
"""What an app that takes all it can get costs its neighbour: the 99th percentile of requests to a small
site while a bomb goes off in another container of the same node, beside the same without one.

Each bomb has the limits that a manifest gives by default, but for memory and processes (64 MB, 64), and
goes off for some seconds, in each of some rounds, whose medians are told; before each is a quiet spell that it is
compared with. One client, a request every 2 ms on a connection that stays. Everything happens in a network namespace
of its own.

Where podman is installed, each bomb goes off a second time between two of podman's containers, with the same
image and limits, without a proxy on the way.

The kernel writes each process that it kills for want of memory to the console. On a serial one that holds a
processor for some milliseconds, whoever's container it was; meanwhile it is kept off, unless told otherwise.

  cargo build --release && bench/bombs.py [--seconds 10] [--binary FILE] [--only NAME,…]
  Debian: busybox-static; podman and crun for the comparison"""

import argparse, contextlib, pathlib, re, struct
from common import *

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--seconds", type=float, default=10)
parser.add_argument("--rounds", type=int, default=3)
parser.add_argument("--only", help="some of the bombs")
parser.add_argument("--no-podman", action="store_true")
parser.add_argument("--console", action="store_true", help="leave the kernel's messages on the console")
parser.add_argument("--volume", action="store_true", help="the bomb has a volume, and is measured once its burst is used up")
options = parser.parse_args()
own_network()

SHOP = 'app = "shop"\nimage = "shop:1"\n\n[process.web]\nport = 8080\n'
BOMB_COMMAND = ["sh", "-c", "while ! [ -e /flood ]; do busybox sleep 0.1; done; while :; do echo flood; done"]
BOMB = f"""app = "bomb"
image = "shop:1"

[process.worker]
command = {json.dumps(BOMB_COMMAND)}
memory = "64MB"
pids = 64
stop = {{ signal = "KILL" }}
"""
if options.volume:
    BOMB += 'volumes = [{ name = "data", path = "/data", size = "1GB" }]\n'
BIG = "/data/big" if options.volume else "/big"
BOMBS = {
    "processes": "while :; do sleep 1 & done 2>/dev/null",
    "processors": "i=0; while [ $i -lt 40 ]; do while :; do :; done & i=$((i+1)); done; sleep 1000",
    "memory": "while :; do busybox dd if=/dev/zero of=/dev/null bs=500M count=1; done",
    "disk": f"busybox mkdir -p /data; while :; do busybox dd if=/dev/zero of={BIG} bs=1M count=500 conv=fsync; done",
    "inodes": "while :; do busybox mkdir -p /f; busybox seq 1 20000 | busybox sed 's,^,/f/,' | busybox xargs busybox touch; busybox rm -r /f; done",
    "descriptors": "busybox mkdir -p /f; busybox seq 1 1000 | busybox sed 's,^,/f/,' | busybox xargs busybox touch; "
                   "i=0; while [ $i -lt 50 ]; do busybox tail -f /f/* & i=$((i+1)); done; sleep 1000",
    "log": "echo > /flood; sleep 1000",
}


SO_TIMESTAMPNS = 35  # asm-generic/socket.h; Python has no name for it
# The kernel notes times as long as one socket wants them, and begins with it a little later.
one = socket.socket()
one.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)


def latencies(address):
    """Sorted, in milliseconds, until the kernel has the answer: when the client is let in to read it does not count.
    A failed request counts as endless."""
    request = b"GET / HTTP/1.1\r\nHost: shop.localhost\r\n\r\n"
    host, port = address.split(":")
    times, connection, end = [], None, time.monotonic() + options.seconds
    while time.monotonic() < end:
        begun = time.time()
        try:
            if connection is None:
                connection = socket.create_connection((host, int(port)), timeout=10)
                connection.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
            connection.sendall(request)
            came, stays = answered(connection)
            times.append((came - begun) * 1000)
        except (OSError, ValueError):
            times.append(float("inf"))
            stays = False
        if connection and not stays:
            connection.close()
            connection = None
        time.sleep(0.002)
    return sorted(times)


def answered(connection):
    """When the last piece of a good answer came in, in seconds since 1970 (socket(7), SO_TIMESTAMPNS), and whether
    the connection stays."""
    text, missing = b"", 1
    while missing > 0:
        piece, extra, _, _ = connection.recvmsg(65536, socket.CMSG_SPACE(16))
        if not piece:
            raise ValueError("the connection ended")
        text += piece
        head, found, body = text.partition(b"\r\n\r\n")
        if found:
            length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
            missing = int(length[1]) - len(body) if length else 0
    if not text.startswith(b"HTTP/1.1 200 ") or not length or not extra:
        raise ValueError(text)
    seconds, nanoseconds = struct.unpack("qq", extra[0][2])
    return seconds + nanoseconds / 1e9, not re.search(rb"(?i)\r\nconnection: *close", head)


def at(share, times):
    return times[min(len(times) - 1, int(share * len(times)))]


class Ours:
    name, address = "nodectl", "127.0.0.1:8080"

    def __init__(self, client, data):
        self.client = client
        client("image", "load", busybox_archive(f"{data}/../shop.tar"))
        for name, text in (("shop", SHOP), ("bomb", BOMB)):
            path = pathlib.Path(data).parent / f"{name}.toml"
            path.write_text(text)
            client("deploy", "-f", str(path))
        self.exec = ["env", f"NODECTL_ADDR=unix://{data}/api.sock", NODECTL, "exec", "bomb/worker.1", "--"]

    def again(self):
        """Whatever the bomb did is gone, and the node answers."""
        self.client("node", "ls")
        self.client("restart", "bomb")


class Podman:
    name, address = "podman", "127.0.0.1:8081"

    def __init__(self, folder):
        self.folder = folder  # conmon leaves files where it was started
        self.podman = [*WITHOUT_V2, "podman", "--root", f"{folder}/podman", "--runroot", f"{folder}/podman-run", "--storage-driver",
                       "overlay", "--cgroup-manager", "cgroupfs"]
        run(*self.podman, "load", "-i", busybox_archive(f"{folder}/shop.tar"))
        self.image = run(*self.podman, "images", "-q").split()[0]
        self.start("shop", "httpd", "-f", "-p", "8081", "-h", "/www")
        self.start("bomb", *BOMB_COMMAND)
        self.exec = [*self.podman, "exec", "bomb"]

    def start(self, name, *command):
        limits = ["--memory", "64m", "--memory-swap", "64m", "--pids-limit", "64"] if name == "bomb" else []
        run(*self.podman, "run", "-d", "--name", name, "--network", "host", "--ulimit", "nofile=1024:1024", "--ulimit", "nproc=1000:1000",
            "--log-driver", "k8s-file", "--log-opt", "max-size=10mb", *limits, self.image, *command, cwd=self.folder)

    def again(self):
        self.end("bomb")
        self.start("bomb", *BOMB_COMMAND)

    def end(self, *names):
        subprocess.run([*self.podman, "rm", "-f", "-t", "0", *names], capture_output=True)


def measure(side, script):
    """(p50, p99, p99 of the quiet spell before) in ms."""
    quiet = latencies(side.address)
    nothing = subprocess.DEVNULL
    bomb = subprocess.Popen([*side.exec, "sh", "-c", script], stdin=nothing, stdout=nothing, stderr=nothing, start_new_session=True)
    time.sleep(15 if options.volume else 1)
    loud = latencies(side.address)
    os.killpg(bomb.pid, signal.SIGKILL)
    bomb.wait()
    side.again()
    return at(0.5, loud), at(0.99, loud), at(0.99, quiet)


# The client stands for another machine: what is measured is how long its request waits, not how long it does itself.
os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(10))



@contextlib.contextmanager
def quiet_console():
    level = pathlib.Path("/proc/sys/kernel/printk")
    before = level.read_text().split()[0]
    try:
        if not options.console:
            level.write_text("1")
        yield
    finally:
        level.write_text(before)


with quiet_console(), nodectl() as (client, node, data), tempfile.TemporaryDirectory(prefix="bench-", ignore_cleanup_errors=True) as folder:
    sides = [Ours(client, data)]
    try:
        if shutil.which("podman") and not options.no_podman:
            sides.append(Podman(folder))
        print(machine())
        print(f"{'bomb':12} {'':8} {'p50 ms':>8} {'p99 ms':>8} {'p99 quiet':>10} {'ratio':>6}")
        worst = {}
        for name, script in BOMBS.items():
            if options.only and name not in options.only.split(","):
                continue
            rounds = [[measure(side, script) for side in sides] for _ in range(options.rounds)]
            for side, measured in zip(sides, zip(*rounds)):
                ratios = sorted(p99 / quiet for _, p99, quiet in measured)
                worst[side.name] = max(worst.get(side.name, 0), median(ratios))
                p50, p99, quiet = map(median, zip(*measured))
                print(f"{name:12} {side.name:8} {p50:8.2f} {p99:8.2f} {quiet:10.2f} {median(ratios):6.2f} "
                      f"({', '.join(f'{ratio:.2f}' for ratio in ratios)})", flush=True)
        for name, ratio in worst.items():
            print(f"the worst, {name}: {ratio:.2f} times the quiet p99")
    finally:
        for side in sides[1:]:
            side.end("shop", "bomb")
