"""Runs in a container, and uses each service as its clients would. The argument names the check."""

import http.client
import json
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

KEYS = 60


def instances(app: str) -> list[str]:
    return socket.gethostbyname_ex(f"all.main.{app}.internal")[2]


def redis(host: str, *words: str, commands: str = "") -> list[str]:
    output = subprocess.check_output(["redis-cli", "-c", "-h", host, *words], input=commands, text=True, timeout=30)
    return [line for line in output.splitlines() if not line.startswith("-> Redirected")]


def write_redis(prefix: str) -> None:
    commands = "".join(f"set {prefix}{key} {key}\n" for key in range(KEYS))
    replies = redis("redis.internal", commands=commands)
    assert replies == ["OK"] * KEYS, replies


def read_redis(members: str, *prefixes: str) -> None:
    """Through every member. Client libraries connect to each primary that the member announces."""
    for host in members.split(","):
        for prefix in prefixes:
            replies = redis(host, commands="".join(f"get {prefix}{key}\n" for key in range(KEYS)))
            assert replies == [str(key) for key in range(KEYS)], (host, replies)
        for _, _, (address, _, identity, *_), *_ in json.loads(redis(host, "--json", "cluster", "slots")[0]):
            assert redis(address, "cluster", "myid") == [identity], f"{host} announces {address} for {identity}"


def replicated() -> None:
    roles = [redis(host, "role") for host in instances("redis")]
    assert sum(role[0] == "slave" and role[3] == "connected" for role in roles) == 3, roles


def nats() -> None:
    """A message that is published at any server reaches the subscribers of all."""
    hosts = instances("nats")
    assert len(hosts) == 3, hosts
    streams = [socket.create_connection((host, 4222), 10).makefile("rwb") for host in hosts]
    for stream in streams:
        stream.write(b'CONNECT {"verbose":false}\r\nSUB news 1\r\nPING\r\n')
        stream.flush()
        assert b"PONG\r\n" in iter(stream.readline, b"")

    time.sleep(1)  # NATS does not confirm that a subscription has spread.
    for number, publisher in enumerate(streams):
        publisher.write(b"PUB news 1\r\n%d\r\n" % number)
        publisher.flush()
        for subscriber in streams:
            assert b"%d\r\n" % number in iter(subscriber.readline, b"")


def gunicorn() -> None:
    """Six visitors keep all three workers busy."""

    def visit(_: int) -> bytes:
        connection = http.client.HTTPConnection("site.internal", timeout=30)
        connection.request("GET", "/")
        response = connection.getresponse()
        assert response.status == 200, response.status
        return response.read()

    workers = set(ThreadPoolExecutor(6).map(visit, range(30)))
    assert len(workers) == 3, workers


def listed(app: str, *expected: str) -> None:
    assert sorted(instances(app)) == sorted(expected), instances(app)


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
