#!/usr/bin/env python3
"""What one change costs a server that many workers follow: one real server (`nodectl init`, a
network namespace of its own), and 300 workers without machines (`examples/streams_bench.rs`), each
enrolled with a worker token, each with its projection stream over mTLS on a connection of its own.
100 apps of 10 instances are on them; they start nothing and report what they are assigned as ready.

Then, one after the other, with all at rest in between: an app is scaled by one, one instance is
replaced (restarted, there or elsewhere), an app has a new release (10 instances replaced, rolling).
Measured for each: processor time of the server process, from the command until nothing has come on
any stream for a second, less what it takes at rest (heartbeats, pings); messages and bytes that came
for each stream, as messages before TLS; and when the last of them came. A change makes several views
(the command, the placement, the report of it), so also several messages a stream. The times contain
the CLI's own (a new process for each), and everything shares one machine, for which the nodes have the pace of a wide network (`--timing wan`: fewer
heartbeats and pings): they are reported, nothing
is asserted of them. That all workers end with the same table is checked.

  cargo build --release --bins --examples && bench/streams.py [--binary FILE] [--workers 300]
      [--apps 100] [--each 10] [--changes 10] [--driver FILE]"""

import argparse, json, os, pathlib, re, shutil, signal, subprocess, sys, tempfile, time
from common import *

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--workers", type=int, default=300)
parser.add_argument("--apps", type=int, default=100)
parser.add_argument("--each", type=int, default=10)
parser.add_argument("--changes", type=int, default=10, help="of each kind")
parser.add_argument("--driver", default=str(ROOT / "target/release/examples/streams_bench"))
options = parser.parse_args()
own_network()
if not os.path.exists(options.driver):
    sys.exit(f"{options.driver} is not there: cargo build --release --examples")

folder = tempfile.mkdtemp(prefix="bench-")
data, manifests = f"{folder}/data", pathlib.Path(folder)
client_env = {**os.environ, "NODECTL_ADDR": f"unix://{data}/api.sock"}
client = lambda *args: run(NODECTL, *args, env=client_env)


def manifest(app, version):
    """An app's manifest; each version is another release."""
    file = manifests / f"{app}.toml"
    # Nothing of the workers' room is scarce, and no health check is there to be waited for.
    file.write_text(f'app = "{app}"\nimage = "shop:1"\n\n[env]\nVERSION = "{version}"\n\n'
                    f'[process.web]\ncount = {options.each}\nport = 8080\ncpu = "10m"\nmemory = "16MB"\n')
    return str(file)


class Driver:
    def __init__(self, token, pid):
        self.process = subprocess.Popen([options.driver, "127.0.0.1:7400", token, str(pid), str(options.workers)],
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def line(self):
        line = self.process.stdout.readline().strip()
        return line or sys.exit("the workers ended")

    def ask(self, words):
        self.process.stdin.write(words + "\n")
        self.process.stdin.flush()
        return self.line()

    def measured(self, change):
        self.ask("mark")
        change()
        return json.loads(self.ask("settle"))


node = subprocess.Popen(
    [NODECTL, "init", "--data-dir", data, "--name", "server", "--listen", "127.0.0.1:7400", "--http", "127.0.0.1:8080",
     "--hop", "127.0.0.1:7401", "--timing", "wan", "--no-tokens", "--recovery-key-file", f"{folder}/key"],
    # It warns of images that it can't copy to machines that are not there.
    stdout=subprocess.DEVNULL, stderr=open(f"{folder}/log", "w"))
driver = None
try:
    def answers_now():
        try:
            return client("node", "cordon", "server") is not None  # nothing is to be started here
        except Failed:
            time.sleep(0.1)

    until("the server answers", answers_now, 60)
    made = json.loads(client("user", "token", "add", "--kind", "worker", "--expires", "1h", "-o", "json"))
    client("image", "load", busybox_archive(f"{folder}/shop.tar"))
    driver = Driver(made["token"], node.pid)
    following = driver.line()
    began = time.monotonic()
    for n in range(options.apps):
        client("deploy", "--detach", "-f", manifest(f"app-{n}", 0))
    wanted = f"same {options.apps} services {options.apps * options.each} backends"
    while (said := driver.ask("check")) != wanted:
        if time.monotonic() - began > 600:
            sys.exit(f"not all was placed and ready: {said}")
        time.sleep(0.5)
    placed = time.monotonic() - began

    print(machine())
    print(f"{options.workers} workers, enrolled and following after {following.split()[1]} s; {options.apps} apps of "
          f"{options.each} instances placed and told in {placed:.1f} s; load {os.getloadavg()[0]:.1f}")
    rest = float(driver.ask("idle 5"))
    print(f"at rest the server takes {rest:.1f} ms of processor time a second")

    kinds = {
        "one app scaled by one": lambda n: client("scale", "-a", f"app-{n}", f"web={options.each + 1}"),
        "one instance replaced": lambda n: client("restart", f"app-{n}/web.1"),
        f"a release of {options.each}": lambda n: client("deploy", "--detach", "-f", manifest(f"app-{n}", 1)),
    }
    at = 0
    for kind, change in kinds.items():
        results = []
        for _ in range(options.changes):
            app = at % options.apps
            results.append(driver.measured(lambda: change(app)))
            at += 1
        net = [r["cpu_ms"] - rest * r["seconds"] for r in results]
        of = lambda key: median([r[key] for r in results])
        print(f"  {kind}: {median(net):.1f} ms of processor time, {of('parts') / options.workers:.1f} messages and "
              f"{of('bytes') / options.workers:,.0f} bytes a stream (at most {of('most_bytes'):,}), the last after "
              f"{of('last_s') * 1e3:.0f} ms; medians of {len(results)}, CPU {min(net):.1f} to {max(net):.1f}")
        if broken := results[-1]["broken"] - results[0]["broken"]:
            print(f"    {broken} streams broke off meanwhile and were begun anew: the machine was too busy")
    said = driver.ask("check")
    print(("met:    " if said.startswith("same") else "missed: ") + f"all workers hold the same table ({said})")
finally:
    if driver:
        driver.process.kill()
    node.send_signal(signal.SIGINT)
    try:
        node.wait(60)
    except subprocess.TimeoutExpired:
        node.kill()
    shutil.rmtree(folder, ignore_errors=True)
