"""Network namespaces on a bridge like Docker's, as the reference for traffic between containers."""

import contextlib
import subprocess
from collections.abc import Iterator

from common import run

RULES = """
iptables -P FORWARD DROP
iptables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A FORWARD -i docker0 -j ACCEPT
iptables -t nat -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
sysctl -w net.bridge.bridge-nf-call-iptables=1
"""


def enter(pid: int | str) -> list[str]:
    """The prefix of a command that runs in the network of a process."""
    return ["nsenter", "-t", str(pid), "-n"]


@contextlib.contextmanager
def namespace() -> Iterator[int]:
    with subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; read _"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        holder.stdout.readline()
        yield holder.pid


@contextlib.contextmanager
def bridge(count: int) -> Iterator[list[list[str]]]:
    """Yields a command prefix for each container. Their addresses start at 172.17.0.2. Needs br_netfilter."""
    with contextlib.ExitStack() as stack:
        host, *containers = (stack.enter_context(namespace()) for _ in range(count + 1))
        run(*enter(host), "sh", "-ec", f"ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0{RULES}")
        for number, pid in enumerate(containers, 2):
            run(*enter(host), "sh", "-ec", f"ip link add veth{number} up master docker0 type veth peer name eth0 netns {pid}")
            run(*enter(pid), "sh", "-ec", f"ip link set lo up; ip link set eth0 up; ip address add 172.17.0.{number}/16 dev eth0")
        yield [enter(pid) for pid in containers]
