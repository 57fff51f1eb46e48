#!/usr/bin/env python3
"""Compares uploads over HTTP/2 and HTTP/1.1 on a link with a long round trip.

The link is a TUN device that delays packets, so TCP's own windows apply, and the kernel needs no netem. Its packets
are large, which saves CPU and shortens TCP's slow start. Needs root, curl and busybox-static.

  bench/uploads.py [--round-trip-ms 100] [--megabytes 100] [--rounds 3]
"""

import argparse
import fcntl
import os
import queue
import statistics
import struct
import tempfile
import threading
import time
from pathlib import Path

from common import busybox_archive, need, nodectl, own_network, run

NEAR = "10.77.0.1"
FAR = "10.77.0.2"
TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001
PROTOCOLS = {"HTTP/1.1": "--http1.1", "HTTP/2": "--http2-prior-knowledge"}
APP = """busybox mkdir -p /tmp/cgi-bin && cd /tmp
busybox cat >cgi-bin/count <<'END'
#!/bin/sh
busybox cat >/tmp/body
bytes=$(busybox stat -c %s /tmp/body)
busybox rm /tmp/body
printf 'Content-Type: text/plain\\r\\n\\r\\n%s' $bytes
END
busybox chmod +x cgi-bin/count && exec httpd -f -p 8080
"""


def start_link(delay_s: float) -> None:
    """Returns each packet for FAR as one from FAR. Swapping the addresses leaves the checksums valid."""
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"far", IFF_TUN_NO_PI))
    run("ip", "address", "add", f"{NEAR}/24", "dev", "far")
    run("ip", "link", "set", "far", "mtu", "16000", "txqueuelen", "10000", "up")
    packets: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def receive() -> None:
        while packet := os.read(device, 65536):
            if packet[0] >> 4 == 4:
                packets.put((time.monotonic() + delay_s, packet))

    def send() -> None:
        while True:
            due, packet = packets.get()
            if (wait_s := due - time.monotonic()) > 0:
                time.sleep(wait_s)
            os.write(device, packet[:12] + packet[16:20] + packet[12:16] + packet[20:])

    for work in (receive, send):
        threading.Thread(target=work, daemon=True).start()


def upload(flag: str, body: Path) -> float:
    """Returns MB/s, once the app has confirmed the length."""
    options = ["-sS", "--noproxy", "*", "-H", "Host: shop.localhost", "-H", "Expect:", "-w", " %{time_total}"]
    output = run("curl", flag, *options, "-X", "POST", "-T", str(body), f"http://{FAR}:8080/cgi-bin/count")
    received, seconds = output.rsplit(maxsplit=1)
    assert received == str(body.stat().st_size), output
    return int(received) / float(seconds) / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--round-trip-ms", type=int, default=100)
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    own_network()
    need("curl", "busybox")
    start_link(options.round_trip_ms / 2000)

    with tempfile.TemporaryDirectory() as directory, nodectl(http=f"{NEAR}:8080") as (client, _, _):
        client("image", "load", busybox_archive(f"{directory}/shop.tar", command=("sh", "-c", APP)))
        manifest = Path(directory, "nodectl.toml")
        manifest.write_text('app = "shop"\nimage = "shop:1"\n[process.web]\nport = 8080\n')
        client("deploy", "-f", str(manifest))
        body = Path(directory, "body")
        body.write_bytes(bytes(options.megabytes * 1_000_000))

        ratios = []
        for _ in range(options.rounds):
            rates = {name: upload(flag, body) for name, flag in PROTOCOLS.items()}
            print(", ".join(f"{name}: {rate:.1f} MB/s" for name, rate in rates.items()), flush=True)
            ratios.append(rates["HTTP/2"] / rates["HTTP/1.1"])
        print(f"HTTP/2 reaches {statistics.median(ratios):.2f} of HTTP/1.1")


if __name__ == "__main__":
    main()
