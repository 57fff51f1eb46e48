#!/usr/bin/env python3
"""How requests are divided between releases, and what a canary costs that answers errors. Debian: busybox-static wrk.

Three nodes; an app of which two releases say who they are. `traffic v1=99 v2=1`, then 95 to 5 and 67 to 33: each
time at least 100,000 requests, counted by what they were answered. The share must be within three standard
errors of what a fair draw would give. Then a release by canary, at 10 %, that answers 500 to everything: how many
requests failed until it was given up, and after that.

  cargo build --release && bench/traffic.py [--binary FILE] [--requests 100000]"""

import argparse, json, math, pathlib, re, subprocess, time
from common import *
from cluster import *

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--requests", type=int, default=100_000, help="at least so many for each share")
options = parser.parse_args()

own_network()
need("wrk", "busybox")
SAYS = "mkdir -p /tmp/www; echo $SAYS >/tmp/www/index.html; exec httpd -f -p 8080 -h /tmp/www"
# Reads a request to its empty line, and refuses it.
FAILS = (r"""mkdir -p /tmp; printf '#!/bin/sh\nwhile read -r l && [ ${#l} -gt 1 ]; do :; done\n"""
         r"""printf "HTTP/1.1 500 Oops\\r\\nContent-Length: 0\\r\\nConnection: close\\r\\n\\r\\n"\n' >/tmp/fail; """
         r"""chmod +x /tmp/fail; exec nc -ll -p 8080 -e /tmp/fail""")
COUNT = """
threads, first, second, failed = {}, 0, 0, 0
function setup(thread) table.insert(threads, thread) end
function response(status, headers, body)
  if status ~= 200 then failed = failed + 1
  elseif body:sub(1, 5) == "first" then first = first + 1
  else second = second + 1 end
end
function done()
  for _, thread in ipairs(threads) do
    print("counted", thread:get("first"), thread:get("second"), thread:get("failed"))
  end
end
"""


def deploy(nodes, says, more="", command=SAYS):
    path = pathlib.Path(nodes.data) / "nodectl.toml"
    path.write_text(
        f'app = "shop"\nimage = "shop:1"\n[env]\nSAYS = "{says}"\n[process.web]\ncount = 3\ncpu = "10m"\n'
        f"memory = \"32MB\"\nport = 8080\ncommand = ['sh', '-c', '''{command}''']\n{more}")
    return nodes.at("node-1", "deploy", "--yes", "-f", str(path))


def load(nodes, seconds):
    """A wrk that counts who answers."""
    script = pathlib.Path(nodes.data) / "count.lua"
    script.write_text(COUNT)
    # Four connections: the httpd queues nine, and a release whose only instance takes no more has no turn.
    return subprocess.Popen(["wrk", "-t1", "-c4", f"-d{seconds}s", "--timeout", "20s", "-s", str(script),
                             "-H", "Host: shop.localhost", "http://127.0.0.1:8080/"], stdout=subprocess.PIPE, text=True)


def judgement(value):
    """Wherever it is in a status."""
    if isinstance(value, dict):
        found = [value["judgement"]] if value.get("judgement") else []
        return next(iter(found + [j for part in value.values() if (j := judgement(part))]), None)
    return next((j for part in value if (j := judgement(part))), None) if isinstance(value, list) else None


def counted(process):
    """(first, second, failed)"""
    said = process.communicate()[0]
    found = re.search(r"^counted\s+(\d+)\s+(\d+)\s+(\d+)", said, re.M)
    errors = re.search(r"Socket errors: .*", said)
    if not found or errors:
        sys.exit(f"wrk says:\n{said}")
    return tuple(map(int, found.groups()))


with stage(3) as nodes:
    nodes.at("node-1", "image", "load", busybox_archive(f"{nodes.data}/shop.tar"))
    deploy(nodes, "first")
    deploy(nodes, "second")
    print(machine())
    for weight in (1, 5, 33):
        nodes.at("node-1", "rollout", "traffic", f"v1={100 - weight}", f"v2={weight}", "-a", "shop")
        time.sleep(4)  # instances of both have their places by then, and warmth counts among one release's alone
        first = second = failed = 0
        while first + second < options.requests:
            first, second, failed = map(sum, zip((first, second, failed), counted(load(nodes, 15))))
        total, wanted = first + second, weight / 100
        error = math.sqrt(wanted * (1 - wanted) / total)
        print(f"{weight:3} %: {100 * second / total:.3f} % of {total} requests, {abs(second / total - wanted) / error:.2f} "
              f"standard errors off (wanted: at most 3); {failed} failed", flush=True)
    nodes.at("node-1", "rollout", "traffic", "v1=100", "-a", "shop")
    wrk = load(nodes, 30)
    time.sleep(1)
    began = time.monotonic()
    try:
        deploy(nodes, "third", 'health = { tcp = true }\n[deploy]\nstrategy = "canary"\ncanary = { weight = 10, for = "5s", min_requests = 100 }\n', FAILS)
        sys.exit("a release that answers 500 was taken")
    except Failed as why:
        took = time.monotonic() - began
        verdict = str(why).strip().split(": ", 1)[-1]
    first, second, failed = counted(wrk)
    # As the proxies counted both releases over the same time: the rate of the whole is another.
    judged = judgement(json.loads(nodes.at("node-1", "status", "shop", "-o", "json")))
    old, new = judged["old"]["requests"], judged["new"]["requests"]
    print(f"a canary at 10 % that answers 500: given up after {took:.1f} s; {new} of {old + new} requests went there until the "
          f"verdict, {100 * new / (old + new):.1f} % (wanted: at most 10), {failed} of {first + second + failed} with what was "
          f"under way\n  {verdict}")
