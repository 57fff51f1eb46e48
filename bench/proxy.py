#!/usr/bin/env python3
"""CPU time for a proxied request: nodectl's proxy beside nginx and HAProxy.

One worker each on the same core, the same backend and the same load from another core, a
128-byte body, keep-alive on both sides, the same headers set for the backend. CPU time is
the proxy's own (schedstat, user and kernel), so what else the machine does matters little;
the proxies take turns, and the median of the rounds counts.

  cargo build --release && bench/proxy.py [--rounds 5] [--seconds 4] [--program PATH]

With --hop, what a request costs that comes in on one node and is served on another: two of
nodectl's proxies, HTTP/2 over mutual TLS 1.3 between them, beside two nginx, HTTP/1.1 with
keep-alive over mutual TLS 1.3 (its upstreams speak no HTTP/2). Both proxies of a pair share the
core, and their CPU time is added.

Needs root (the proxy drops its privileges), nginx, haproxy and wrk; openssl for --hop.
"""
import argparse, os, re, shutil, signal, socket, statistics, struct, subprocess, sys, tempfile, time, urllib.request

BODY = "x" * 128
PROXY_CORE, LOAD_CORE = "0", "1"


def free_port():
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


# --- the proxy's boot frame, by hand (src/proxy/control/wire) ---

def varint(n):
    out = b""
    while n > 127:
        out, n = out + bytes([n & 127 | 128]), n >> 7
    return out + bytes([n])


def number(tag, n):
    return varint(tag << 3) + varint(n)


def field(tag, value):
    value = value.encode() if isinstance(value, str) else value
    return varint(tag << 3 | 2) + varint(len(value)) + value


def boot(listener, backend, hops=None):
    """`hops`: a Hop, if the proxy takes or makes any; without `backend` the instance is on its peer."""
    process = field(1, "default") + field(2, "bench") + field(3, "web")
    rule = field(1, "bench.localhost") + field(2, "/") + field(3, process)
    if backend:
        instance = field(2, number(1, 1) + field(3, backend) + number(4, 1))
    else:
        instance = field(4, number(1, 1) + field(3, hops.peer) + number(4, 1))
    service = field(1, process) + instance
    table = field(1, number(1, 1) + number(2, 1)) + field(2, rule) + field(3, service)
    limits = b"".join(number(t, 60_000) for t in (1, 2, 3, 5)) + number(4, 1000) + number(7, 100)
    extra = b""
    if hops:
        peer = field(1, hops.peer) + (field(2, hops.reach) if hops.reach else b"") + field(3, "a") + number(4, 1)
        table += field(4, hops.node) + field(5, "a") + field(6, peer)
        extra = field(8, hops.listen) if hops.listen else b""
        extra += field(9, field(1, hops.chain) + field(2, hops.key) + field(3, hops.root))
    message = (number(1, 1_879_000_001) + number(2, 1) + field(3, listener) + field(4, table)
               + field(6, limits) + number(7, 1) + extra)
    frame = field(7, message)
    return b"np\x01\x00" + struct.pack("<I", len(frame)) + frame


class Hop:
    """One proxy's side of a hop: where it listens, whom it reaches where, and who it is."""

    def __init__(self, folder, node, peer, listen=None, reach=None):
        self.node, self.peer = node.to_bytes(16, "big"), peer.to_bytes(16, "big")
        self.listen, self.reach = listen, reach
        read = lambda name: open(os.path.join(folder, name), "rb").read()
        self.chain, self.key, self.root = read(f"{node}.der"), read(f"{node}.key.der"), read("ca.der")


def certificates(folder, nodes):
    """A CA, and a certificate of the role proxy for each node, as PEM and DER."""
    run = lambda *command: subprocess.run(["openssl", *command], cwd=folder, check=True, capture_output=True)
    make_key = lambda name: run("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256", "-out", name)
    make_key("ca.key")
    run("req", "-x509", "-new", "-key", "ca.key", "-subj", "/CN=bench", "-days", "2", "-out", "ca.pem",
        "-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign,digitalSignature")
    run("x509", "-in", "ca.pem", "-outform", "DER", "-out", "ca.der")
    for node in nodes:
        make_key(f"{node}.key")
        run("req", "-new", "-key", f"{node}.key", "-subj", f"/CN={node}", "-out", f"{node}.csr")
        with open(os.path.join(folder, f"{node}.ext"), "w") as f:
            f.write(f"subjectAltName=URI:nodectl://{1:032x}/proxy/{node:032x},DNS:hop\n"
                    "keyUsage=digitalSignature\nextendedKeyUsage=serverAuth,clientAuth\n")
        run("x509", "-req", "-in", f"{node}.csr", "-CA", "ca.pem", "-CAkey", "ca.key", "-CAcreateserial", "-days", "2",
            "-extfile", f"{node}.ext", "-out", f"{node}.pem")
        run("x509", "-in", f"{node}.pem", "-outform", "DER", "-out", f"{node}.der")
        run("pkcs8", "-topk8", "-nocrypt", "-in", f"{node}.key", "-outform", "DER", "-out", f"{node}.key.der")


def listening(port):
    listener = socket.socket()
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    listener.bind(("127.0.0.1", port))
    listener.listen(4096)
    return listener


def start_ours(command, port, backend, folder, name="control", hops=None):
    """`command`: the program, after whatever it is to run under."""
    control = socket.socket(socket.AF_UNIX)
    control.bind(os.path.join(folder, name + ".sock"))
    control.listen()
    listeners = [listening(port)]
    if hops and hops.listen:
        listeners.append(listening(int(hops.listen.rsplit(":", 1)[1])))
    ours, theirs = socket.socketpair(socket.AF_UNIX)
    process = subprocess.Popen(["taskset", "-c", PROXY_CORE, *command, "proxy"], stdin=theirs)
    theirs.close()
    frame = boot(f"127.0.0.1:{port}", backend, hops)
    socket.send_fds(ours, [frame], [control.fileno(), *(listener.fileno() for listener in listeners)])
    if not ours.recv(64):
        sys.exit("nodectl's proxy did not start")
    return process


def start_our_hop(program, port, backend, folder):
    """The proxy that clients reach, and the owner's behind it."""
    certificates(folder, (1, 2))
    reach = f"127.0.0.1:{free_port()}"
    owner = Hop(folder, 2, 1, listen=reach)
    edge = Hop(folder, 1, 2, reach=reach)
    return [start_ours([program], free_port(), backend, folder, "owner", owner),
            start_ours([program], port, None, folder, "edge", edge)]


NGINX = """
daemon off; worker_processes 1; worker_rlimit_nofile 10000; pid {folder}/{name}.pid; error_log stderr error;
events {{ worker_connections 4000; }}
http {{
  access_log off; keepalive_requests 100000000; tcp_nodelay on;
  client_body_temp_path {folder}/{name}-1; proxy_temp_path {folder}/{name}-2; fastcgi_temp_path {folder}/{name}-3;
  uwsgi_temp_path {folder}/{name}-4; scgi_temp_path {folder}/{name}-5;
  {http}
}}
"""
NGINX_PROXY = """
  upstream app {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
  server {{ listen 127.0.0.1:{port} reuseport; server_name bench.localhost;
    location / {{ proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $http_host; proxy_set_header X-Forwarded-For $remote_addr;
      proxy_set_header X-Real-IP $remote_addr; proxy_set_header X-Forwarded-Proto $scheme;
      proxy_set_header X-Forwarded-Host $http_host; proxy_set_header Forwarded "for=$remote_addr;proto=$scheme";
      proxy_set_header X-Request-Id $request_id; }} }}
"""
NGINX_BACKEND = """
  server {{ listen 127.0.0.1:{port}; location / {{ default_type text/plain; return 200 "{body}"; }} }}
"""
# As nodectl's owner: what the first proxy has set is passed on, and only its certificate lets anybody in.
NGINX_OWNER = """
  upstream app {{ server {backend}; keepalive 256; keepalive_requests 100000000; }}
  server {{ listen 127.0.0.1:{port} ssl reuseport; server_name bench.localhost;
    ssl_protocols TLSv1.3; ssl_certificate {folder}/2.pem; ssl_certificate_key {folder}/2.key;
    ssl_client_certificate {folder}/ca.pem; ssl_verify_client on;
    location / {{ proxy_pass http://app; proxy_http_version 1.1; proxy_set_header Connection "";
      proxy_set_header Host $http_host; }} }}
"""
NGINX_TO_OWNER = """
      proxy_ssl_protocols TLSv1.3; proxy_ssl_certificate {folder}/1.pem; proxy_ssl_certificate_key {folder}/1.key;
      proxy_ssl_trusted_certificate {folder}/ca.pem; proxy_ssl_verify on; proxy_ssl_name hop;
"""
HAPROXY = """
global
  nbthread 1
  maxconn 4000
defaults
  mode http
  timeout connect 1s
  timeout client 60s
  timeout server 60s
  http-reuse always
frontend in
  bind 127.0.0.1:{port}
  unique-id-format %[rand(4294967295),hex]%[rand(4294967295),hex]%[rand(4294967295),hex]%[rand(4294967295),hex]
  http-request set-header X-Request-Id %[unique-id]
  http-request set-header X-Forwarded-For %[src]
  http-request set-header X-Real-IP %[src]
  http-request set-header X-Forwarded-Proto http
  http-request set-header X-Forwarded-Host %[req.hdr(host)]
  http-request set-header Forwarded for=%[src];proto=http
  use_backend app if {{ hdr(host) -i bench.localhost }}
backend app
  server one {backend} pool-max-conn 256
"""


def start_nginx(name, core, http, folder):
    path = os.path.join(folder, name + ".conf")
    with open(path, "w") as f:
        f.write(NGINX.format(name=name, folder=folder, http=http))
    return subprocess.Popen(["taskset", "-c", core, "nginx", "-c", path, "-p", folder])


def start_nginx_hop(port, backend, folder):
    owner = free_port()
    first = start_nginx("owner", PROXY_CORE, NGINX_OWNER.format(port=owner, backend=backend, folder=folder), folder)
    edge = NGINX_PROXY.format(port=port, backend=f"127.0.0.1:{owner}")
    edge = edge.replace("proxy_pass http://app;", "proxy_pass https://app;" + NGINX_TO_OWNER.format(folder=folder))
    wait_for(owner)
    return [first, start_nginx("edge", PROXY_CORE, edge, folder)]


def start_haproxy(port, backend, folder):
    path = os.path.join(folder, "haproxy.cfg")
    with open(path, "w") as f:
        f.write(HAPROXY.format(port=port, backend=backend))
    return subprocess.Popen(["taskset", "-c", PROXY_CORE, "haproxy", "-db", "-f", path])


def family(pid):
    """The process and its children, for nginx's worker."""
    pids = [pid]
    for entry in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{entry}/stat") as f:
                if int(f.read().rsplit(")", 1)[1].split()[1]) == pid:
                    pids.append(int(entry))
        except OSError:
            pass
    return pids


def cpu_ns(pid):
    total = 0
    for p in family(pid):
        for task in os.listdir(f"/proc/{p}/task"):
            with open(f"/proc/{p}/task/{task}/schedstat") as f:
                total += int(f.read().split()[0])
    return total


def wait_for(port):
    deadline = time.time() + 10
    while time.time() < deadline:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return
        except OSError:
            time.sleep(0.02)
    sys.exit(f"nothing listens on port {port}")


def check_response(name, port):
    request = urllib.request.Request(f"http://127.0.0.1:{port}/", headers={"Host": "bench.localhost"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
        if response.read().decode() != BODY:
            sys.exit(f"{name} gave a wrong response")


def measure(pids, port, seconds, clients):
    before = sum(map(cpu_ns, pids))
    out = subprocess.run(
        ["taskset", "-c", LOAD_CORE, "wrk", "-t1", f"-c{clients}", f"-d{seconds}",
         "-H", "Host: bench.localhost", f"http://127.0.0.1:{port}/"],
        capture_output=True, text=True, check=True).stdout
    used = sum(map(cpu_ns, pids)) - before
    requests = int(re.search(r"(\d+) requests in", out).group(1))
    if "Non-2xx" in out or "Socket errors" in out or not requests:
        sys.exit("requests failed:\n" + out)
    return used / 1000 / requests, requests / seconds


def idle_us_per_s(pids, seconds=10):
    before = sum(map(cpu_ns, pids))
    time.sleep(seconds)
    return (sum(map(cpu_ns, pids)) - before) / 1000 / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--hop", action="store_true", help="measure hops between two proxies as well")
    parser.add_argument("--program", default="target/release/nodectl")
    options = parser.parse_args()
    for tool in ("nginx", "haproxy", "wrk", "taskset", *(["openssl"] if options.hop else [])):
        if not shutil.which(tool):
            sys.exit(f"needs {tool}")
    folder = tempfile.mkdtemp(prefix="proxy-bench-")
    os.chmod(folder, 0o755)
    backend_port = free_port()
    backend = f"127.0.0.1:{backend_port}"
    started = []
    try:
        started.append(start_nginx("backend", LOAD_CORE, NGINX_BACKEND.format(port=backend_port, body=BODY), folder))
        wait_for(backend_port)
        peers = {}
        ways = {
            "nginx": lambda port: [start_nginx("proxy", PROXY_CORE, NGINX_PROXY.format(port=port, backend=backend), folder)],
            "haproxy": lambda port: [start_haproxy(port, backend, folder)],
            "nodectl": lambda port: [start_ours([options.program], port, backend, folder)],
        }
        if options.hop:
            ways["nodectl hop"] = lambda port: start_our_hop(options.program, port, backend, folder)
            ways["nginx hop"] = lambda port: start_nginx_hop(port, backend, folder)
        for name, start in ways.items():
            port = free_port()
            processes = start(port)
            started.extend(processes)
            wait_for(port)
            check_response(name, port)
            peers[name] = ([process.pid for process in processes], port)
        results = {name: [] for name in peers}
        for name, (pids, port) in peers.items():
            measure(pids, port, 1, options.clients)  # warms up
        for _ in range(options.rounds):
            for name, (pids, port) in peers.items():
                results[name].append(measure(pids, port, options.seconds, options.clients))
        base = statistics.median(cpu for cpu, _ in results["nginx"])
        print(f"{'proxy':11} {'CPU µs/request':>15} {'min..max':>14} {'requests/s':>11} {'to nginx':>9}")
        for name, rounds in results.items():
            cpu = [cpu for cpu, _ in rounds]
            rate = statistics.median(rate for _, rate in rounds)
            median = statistics.median(cpu)
            print(f"{name:11} {median:15.2f} {min(cpu):6.2f}..{max(cpu):5.2f} {rate:11.0f} {median / base:8.2f}×")
        if options.hop:
            median = lambda name: statistics.median(cpu for cpu, _ in results[name])
            print(f"a hop to nginx's: {median('nodectl hop') / median('nginx hop'):.2f}×; "
                  f"to nodectl without one: {median('nodectl hop') / median('nodectl'):.2f}×")
            # Four pings a second from one of the two to the other; both also look after their clients.
            ping = (idle_us_per_s(peers["nodectl hop"][0]) - 2 * idle_us_per_s(peers["nodectl"][0])) / 4
            print(f"a ping, both ends: {ping:.1f} µs; to and from 100 peers: {ping * 4 * 100 / 10_000:.2f} % of a core")
    finally:
        for process in reversed(started):
            process.send_signal(signal.SIGTERM)
        for process in started:
            try:
                process.wait(5)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
