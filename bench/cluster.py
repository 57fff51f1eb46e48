"""What the measurements of clusters share: nodes of one stage, members of one etcd, and gRPC calls
that don't wait for each other."""

import base64, contextlib, json, os, select, shutil, signal, socket, subprocess, sys, tempfile, time, urllib.request
from common import NODECTL, Failed, run, until

# Not /tmp, which may be memory: what is measured ends on a disk.
DISK = "/var/tmp"


def end(process, how=signal.SIGTERM, seconds=60):
    if process.poll() is None:
        process.send_signal(how)
        try:
            process.wait(seconds)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


class Stage:
    """`nodectl dev --nodes`: each node on a machine of namespaces, a zone each up to three."""

    def __init__(self, nodes, data, http="127.0.0.1:8080", flags=()):
        self.nodes, self.data = nodes, data
        env = {k: v for k, v in os.environ.items() if k != "NODECTL_ADDR"}
        self.process = subprocess.Popen(
            [NODECTL, "dev", "--nodes", str(nodes), "--data-dir", data, "--http", http, *flags],
            stdout=subprocess.PIPE, text=True, env=env)
        for line in self.process.stdout:
            if line.startswith("ready"):
                break
        else:
            sys.exit("the stage did not come up")

    def chaos(self, *words):
        return run(NODECTL, "cluster", "chaos", *words, "--data-dir", self.data)

    def lose(self, name, silently=False):
        """The whole machine dies; when it was lost. The kernel closes its connections as it dies, so
        peers may hear of it; silently, its cable is cut first, as when a plug is pulled."""
        lost = None
        if silently:
            # `chaos partition` cuts the links one after the other, which would count as detection time.
            pid = next(machine["process"] for machine in self.machines() if machine["name"] == name)
            lost = time.monotonic()
            run("nsenter", f"--net=/proc/{pid}/ns/net", "ip", "link", "set", "eth0", "down")
        self.chaos("kill", name)
        return lost or time.monotonic()

    def regain(self, name):
        self.chaos("heal", name)
        self.chaos("restart", name)
        self.wait_for_voters()
        address = next(machine["address"] for machine in self.machines() if machine["name"] == name)
        connect = f"import socket; socket.create_connection(('{address}', 80), 1)"
        ask = ["nsenter", "-t", str(self.process.pid), "-n", sys.executable, "-c", connect]
        until(f"the proxy of {name}", lambda: subprocess.run(ask, capture_output=True).returncode == 0)

    def machines(self):
        return json.loads(self.chaos("ls", "-o", "json"))["machines"]

    def names(self):
        return [f"node-{n + 1}" for n in range(self.nodes)]

    def leader(self):
        found = []

        def somebody():
            found[:] = [m["name"] for m in self.machines() if m["is_leader"]]
            return found

        until("a leader", somebody, 60)
        return found[0]

    def socket(self, name):
        return f"{self.data}/nodes/{name}/api.sock"

    def at(self, name, *args):
        return run(NODECTL, *args, env={**os.environ, "NODECTL_ADDR": f"unix://{self.socket(name)}"})

    def wait_for_voters(self):
        """Until every node sees all of them up and voting."""
        def well():
            try:
                return all(
                    sum(n["status"] == "up" and n["role"] == "voter" for n in json.loads(self.at(name, "node", "ls", "-o", "json"))["nodes"])
                    == self.nodes for name in self.names())
            except Failed:
                time.sleep(0.05)
                return False

        until("all nodes vote", well, 120)


@contextlib.contextmanager
def stage(nodes=3, flags=()):
    folder = tempfile.mkdtemp(prefix="bench-", dir=DISK)
    it = None
    try:
        it = Stage(nodes, f"{folder}/data", flags=flags)
        it.wait_for_voters()
        yield it
    finally:
        if it:
            end(it.process, signal.SIGINT, 120)
        shutil.rmtree(folder, ignore_errors=True)


class Loopback(Stage):
    """Three nodes as on three machines, made by `init` and `join`, each on a loopback address of its
    own: the way between them is as short as that between etcd's members."""

    def __init__(self, nodes, data):
        self.nodes, self.data, self.processes, self.log = nodes, data, {}, open(f"{data}.log", "w")
        self.start("node-1", "init", "--no-tokens", "--recovery-key-file", f"{data}.key")
        token = None

        def made():
            nonlocal token
            try:
                token = json.loads(self.at("node-1", "user", "token", "add", "--kind", "server", "-o", "json"))["token"]
            except Failed:
                time.sleep(0.1)
            return token

        until("a token", made, 60)
        for n in range(2, nodes + 1):
            self.start(f"node-{n}", "join", "127.0.0.1", "--token", token)
            # One after the other: a cluster takes one change at a time anyway.
            until(f"node-{n}", lambda: os.path.exists(self.socket(f"node-{n}")), 60)

    def start(self, name, *verb):
        n = name.rsplit("-", 1)[1]
        ip = f"127.0.0.{n}"
        self.processes[name] = subprocess.Popen(
            [NODECTL, *verb, "--name", name, "--zone", f"zone-{n}", "--data-dir", f"{self.data}/nodes/{name}", "--listen",
             f"{ip}:7400", "--hop", f"{ip}:7401", "--http", f"{ip}:8080"], stdout=self.log, stderr=self.log)

    def leader(self):
        found = []

        def somebody():
            found[:] = [json.loads(self.at("node-1", "cluster", "show", "-o", "json")).get("leader")]
            return found[0]

        until("a leader", somebody, 60)
        return found[0]

    def stop(self):
        for process in self.processes.values():
            process.send_signal(signal.SIGINT)
        for process in self.processes.values():
            # Not asked again: a second Ctrl-C ends a node where it stands, and leaves its proxy.
            try:
                process.wait(60)
            except subprocess.TimeoutExpired:
                end(process, signal.SIGKILL)


@contextlib.contextmanager
def loopback(nodes=3):
    folder = tempfile.mkdtemp(prefix="bench-", dir=DISK)
    it = Loopback.__new__(Loopback)
    it.processes = {}
    try:
        it.__init__(nodes, f"{folder}/data")
        it.wait_for_voters()
        yield it
    finally:
        it.stop()
        shutil.rmtree(folder, ignore_errors=True)


class Etcd:
    """etcd's members on loopback, with its default timing (heartbeats of 100 ms, elections of 1 s)."""

    def __init__(self, members, folder):
        self.folder = folder
        self.names = [f"m{n + 1}" for n in range(members)]
        self.processes = {}
        for name in self.names:
            self.start(name)
        until("etcd is healthy", lambda: all(map(self.healthy, self.names)), 60)

    def port(self, name):
        return 2379 + 10 * self.names.index(name)

    def url(self, name):
        return f"http://127.0.0.1:{self.port(name)}"

    def start(self, name):
        peer = lambda of: f"http://127.0.0.1:{self.port(of) + 1}"
        with open(f"{self.folder}/{name}.log", "a") as log:
            self.processes[name] = subprocess.Popen(
                ["etcd", "--name", name, "--data-dir", f"{self.folder}/{name}", "--listen-client-urls", self.url(name),
                 "--advertise-client-urls", self.url(name), "--listen-peer-urls", peer(name),
                 "--initial-advertise-peer-urls", peer(name), "--log-level", "error", "--initial-cluster",
                 ",".join(f"{of}={peer(of)}" for of in self.names)], stdout=log, stderr=log)

    def kill(self, name):
        """kill -9."""
        self.processes[name].kill()
        at = time.monotonic()
        self.processes[name].wait()
        return at

    def healthy(self, name):
        if self.processes[name].poll() is not None:
            sys.exit(f"etcd ended: {open(f'{self.folder}/{name}.log').read()[-2000:]}")
        try:
            return b"true" in urllib.request.urlopen(f"{self.url(name)}/health", timeout=1).read()
        except OSError:
            return False

    def ask(self, name, what, body=b"{}"):
        return json.load(urllib.request.urlopen(urllib.request.Request(f"{self.url(name)}/v3/{what}", data=body), timeout=5))

    def leader(self):
        found = []

        def somebody():
            for name in self.names:
                try:
                    status = self.ask(name, "maintenance/status")
                except OSError:
                    continue
                if status.get("leader") == status["header"]["member_id"]:
                    found[:] = [name]
            return found

        until("etcd has a leader", somebody, 60)
        return found[0]

    def revision(self, name):
        return int(self.ask(name, "kv/range", json.dumps({"key": base64.b64encode(b"load").decode()}).encode())["header"]["revision"])


@contextlib.contextmanager
def etcd(members):
    folder = tempfile.mkdtemp(prefix="bench-etcd-", dir=DISK)
    it = None
    try:
        it = Etcd.__new__(Etcd)
        it.processes = {}
        it.__init__(members, folder)
        yield it
    finally:
        for process in it.processes.values():
            end(process)
        shutil.rmtree(folder, ignore_errors=True)


def field(tag, value):
    """A protobuf field of bytes."""
    return bytes([tag << 3 | 2, len(value)]) + value


def framed(message):
    """As gRPC frames it."""
    return b"\0" + len(message).to_bytes(4, "big") + message


RESTART = ("/nodectl.v1.Apps/Restart", field(2, b"load"))
PUT = ("/etcdserverpb.KV/Put", field(1, b"load") + field(2, b"x" * 64))


class Calls:
    """One unary gRPC call again and again on one connection, none waiting for the one before. Just
    as much of HTTP/2 as that takes. `to` is a socket's path, or a port of loopback."""

    PATIENCE_S = 4.0

    def __init__(self, to, path, message):
        if isinstance(to, str):
            self.socket = socket.socket(socket.AF_UNIX)
            self.socket.connect(to)
        else:
            self.socket = socket.create_connection(("127.0.0.1", to))
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        literal = lambda name, value: b"\0" + bytes([len(name)]) + name + bytes([len(value)]) + value
        self.head = (b"\x83\x86\x04" + bytes([len(path)]) + path.encode() + b"\x01\x09localhost"
                     + literal(b"content-type", b"application/grpc") + literal(b"te", b"trailers"))
        self.body = framed(message)
        self.id, self.buffer, self.lost = 1, b"", None
        self.asked = {}  # stream -> [when, whether a message came back]
        self.done = []  # (asked, answered, whether it was acknowledged)
        # Preface, empty settings, and a receive window that is never used up.
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + self.frame(4, 0, 0) + self.frame(8, 0, 0, (2**31 - 65536).to_bytes(4, "big")))

    def frame(self, kind, flags, stream, data=b""):
        return len(data).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + data

    def ask(self):
        now = time.monotonic()
        late = [stream for stream, (at, _) in self.asked.items() if now - at > self.PATIENCE_S]
        cancel = b"".join(self.frame(3, 0, stream, (8).to_bytes(4, "big")) for stream in late)
        for stream in late:
            self.done.append((self.asked.pop(stream)[0], now, False))
        self.asked[self.id] = [now, False]
        self.socket.sendall(cancel + self.frame(1, 4, self.id, self.head) + self.frame(0, 1, self.id, self.body))
        self.id += 2

    def take(self):
        """What has come."""
        data = self.socket.recv(1 << 16)
        now = time.monotonic()
        if not data:
            raise ConnectionError("the connection was closed")
        self.buffer += data
        while len(self.buffer) >= 9 and len(self.buffer) >= 9 + (size := int.from_bytes(self.buffer[:3], "big")):
            kind, flags = self.buffer[3], self.buffer[4]
            stream = int.from_bytes(self.buffer[5:9], "big") & 0x7FFFFFFF
            payload, self.buffer = self.buffer[9:9 + size], self.buffer[9 + size:]
            if kind == 4 and not flags & 1:
                self.socket.sendall(self.frame(4, 1, 0))
            elif kind == 6 and not flags & 1:
                self.socket.sendall(self.frame(6, 1, 0, payload))
            elif kind == 7:
                raise ConnectionError("the server goes away")
            elif stream in self.asked:
                # A call that fails has no message, only trailers.
                if kind == 0 and len(payload) >= 5:
                    self.asked[stream][1] = True
                if kind == 3 or kind in (0, 1) and flags & 1:
                    at, message = self.asked.pop(stream)
                    self.done.append((at, now, message and kind != 3))

    def close(self):
        self.socket.close()


def call(connections, seconds, every, stop=lambda: False):
    """A call on each connection each `every` seconds, for so long or until `stop()`."""
    until_when = time.monotonic() + seconds
    due = time.monotonic()
    while (now := time.monotonic()) < until_when and not stop():
        if now >= due:
            for one in connections:
                one.ask()
            due = max(due + every, now)
        ready, _, _ = select.select([one.socket for one in connections], [], [], max(0, due - time.monotonic()))
        for one in connections:
            if one.socket in ready:
                one.take()
