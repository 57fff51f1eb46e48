#!/usr/bin/env python3
"""Measures `why --since` for an app with a large log, and checks that it quotes an error from the middle of it.

The app logs --megabytes at --rate lines a second. Halfway, 30 requests fail and log their cause.
Debian: busybox-static iproute2.
"""

import argparse
import http.client
import os
import threading
import time
from pathlib import Path

import common

from logs import feed, stdout_of, write_lines

CAUSE = "ERROR: column subtotal does not exist"
FAILED_REQUESTS = 30
ROUNDS = 5
MANIFEST = f"""app = "shop"
image = "shop:1"

[process.web]
port = 8080

[[process.web.files]]
path = "/www/cgi-bin/page"
mode = "0755"
content = '''#!/bin/sh
echo "{CAUSE}" >&2
printf 'HTTP/1.0 500 Error\\r\\n\\r\\n'
'''
"""


def fail_requests() -> None:
    for _ in range(FAILED_REQUESTS):
        connection = http.client.HTTPConnection("127.0.0.1", 8080)
        connection.request("GET", "/cgi-bin/page", headers={"Host": "shop.localhost"})
        connection.getresponse().read()
        connection.close()
        time.sleep(0.2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--rate", type=int, default=50_000)
    args = parser.parse_args()
    common.own_network()
    common.need("busybox")

    with common.nodectl() as (nodectl, _, data):
        root = Path(data).parent
        lines = root / "lines"
        count = write_lines(lines, args.megabytes * 1_000_000)

        marker = f"bench-why-{os.getpid()}"
        command = ("httpd", "-f", "-p", "8080", "-h", "/www", "-r", marker)
        nodectl("image", "load", common.busybox_archive(f"{root}/image.tar", command=command))
        (root / "nodectl.toml").write_text(MANIFEST)
        nodectl("deploy", "-f", f"{root}/nodectl.toml")

        requests = threading.Timer(count / args.rate / 2, fail_requests)
        requests.start()
        feed(stdout_of(marker), lines, args.rate)
        requests.join()

        seconds = []
        quoted = 0
        for _ in range(ROUNDS):
            start = time.monotonic()
            report = nodectl("why", "shop", "--since", "1h")
            seconds.append(time.monotonic() - start)
            quoted += CAUSE in report

        print(common.machine())
        median = common.median(seconds)
        print(f"{args.megabytes} MB: median {median:.2f} s, at most {max(seconds):.2f} s (target: 2 s)")
        print(f"the cause was quoted in {quoted} of {ROUNDS} reports")
        if quoted < ROUNDS:
            raise common.Failed(f"a report lacks the cause; the last was:\n{report}")


if __name__ == "__main__":
    main()
