#!/usr/bin/env python3
"""Times a push to Gitea, from the end of `git push` until the connected app serves the changed line.

The target is the build's time plus 2 s. The same commits are also pushed straight to the node, for
comparison. The build is a Dockerfile with one COPY. Needs git, ssh, openssl, busybox and Gitea.
"""

import argparse
import http.client
import json
import os
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from statistics import median

import common

ROOT = Path(__file__).resolve().parent.parent
DOCKERFILE = "FROM base:1\nEXPOSE 8080\nSTOPSIGNAL SIGKILL\nCOPY page /www/index.html\n"
GITEA = "127.0.0.1:3000"
HOOK_HOST = "dash.corp.localhost"


@contextmanager
def cluster() -> Iterator[tuple[Callable[..., str], Path]]:
    """Yields the client and the directory of a one-node cluster. A `dev` node has no dashboard host."""
    with tempfile.TemporaryDirectory(prefix="bench-") as root:
        socket = Path(root, "data/api.sock")
        listeners = {"listen": 7400, "hop": 7401, "http": 8080, "https": 8443}
        node = subprocess.Popen(
            [common.NODECTL, "init", "--no-tokens", "--data-dir", str(socket.parent)]
            + ["--recovery-key-file", f"{root}/recovery.key"]
            + [f"--{name}=127.0.0.1:{port}" for name, port in listeners.items()],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        try:
            common.until("the node", socket.exists)
            address = f"--addr=unix://{socket}"
            yield partial(common.run, common.NODECTL, address), Path(root)
        finally:
            node.send_signal(signal.SIGINT)
            node.wait(60)


def gitea_answers() -> bool:
    time.sleep(0.5)
    return bool(common.answers(GITEA, timeout=30))


@contextmanager
def gitea(program: Path, directory: Path) -> Iterator[str]:
    """Runs Gitea with an empty repository ada/shop, and yields ada's token."""
    script = ROOT / "tests/cluster/forge/gitea.sh"
    hosts_line = f"127.0.0.1 {HOOK_HOST}"
    server = subprocess.Popen([script, program, directory, "127.0.0.1", hosts_line])
    try:
        common.until("Gitea", gitea_answers, 300)
        token = (directory / "ada.token").read_text().strip()
        request = urllib.request.Request(
            f"http://{GITEA}/api/v1/user/repos",
            json.dumps({"name": "shop", "private": True}).encode(),
            {"Authorization": f"token {token}", "Content-Type": "application/json"},
        )
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request)
        yield token
    finally:
        server.kill()
        server.wait()


def serves(app: str, line: str) -> bool:
    time.sleep(0.01)
    with closing(http.client.HTTPConnection("127.0.0.1", 8080, timeout=30)) as proxy:
        proxy.request("GET", "/", headers={"Host": f"{app}.localhost"})
        return proxy.getresponse().read().decode() == line


def commit(line: str) -> None:
    Path("page").write_text(line)
    common.run("git", "add", ".")
    identity = ["-c", "user.name=bench", "-c", "user.email=bench@example.com"]
    common.run("git", *identity, "commit", "-m", line)


def repository(nodectl: Callable[..., str]) -> dict[str, str]:
    listed: dict[str, str]
    (listed,) = json.loads(nodectl("git", "repo", "ls", "-o", "json"))["repositories"]
    return listed


def measure(nodectl: Callable[..., str], line: str) -> tuple[float, float, float]:
    """Returns the seconds through Gitea, those of its build, and those of a direct push."""
    commit(line)
    common.run("git", "push", "origin", "main")
    through_gitea = common.until("the new page", lambda: serves("shop", line))
    common.until("the rollout", lambda: repository(nodectl)["status"] == "deployed")

    head = common.run("git", "rev-parse", "HEAD").strip()
    assert repository(nodectl)["commit"] == head
    builds = json.loads(nodectl("image", "build", "ls", "-o", "json"))["tasks"]
    (build,) = [task for task in builds if task["revision"] == head]

    start = time.monotonic()
    with subprocess.Popen(
        ["git", "push", "nodectl", "main"], stderr=subprocess.DEVNULL
    ) as push:
        common.until("the pushed page", lambda: serves("direct", line))
        direct = time.monotonic() - start
    assert push.returncode == 0
    began, ended = (
        datetime.fromisoformat(build[key]) for key in ["created_at", "finished_at"]
    )
    return through_gitea, (ended - began).total_seconds(), direct


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, default=common.NODECTL)
    parser.add_argument("--gitea", type=Path, default=ROOT / "target/gitea/bin/gitea")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    common.NODECTL, program = str(args.binary.resolve()), args.gitea.resolve()
    common.own_network()
    common.need("git", "ssh", "openssl", "busybox", str(program))

    with cluster() as (nodectl, root):
        root.chmod(0o755)
        nodectl("image", "load", common.busybox_archive(f"{root}/base.tar", "base:1"))
        nodectl("ingress", "set", "--dashboard-host", f"{HOOK_HOST}:8443")
        certificate, key = f"{root}/hook.pem", f"{root}/hook.key"
        common.run(
            *["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes"],
            *["-subj", "/CN=hooks"],
            *["-addext", f"subjectAltName=DNS:{HOOK_HOST}"],
            *["-out", certificate, "-keyout", key],
        )
        nodectl("ingress", "cert", "add", "--cert", certificate, "--key", key)
        common.run("ssh-keygen", "-t", "ed25519", "-N", "", "-f", f"{root}/key")
        nodectl("git", "key", "add", f"{root}/key.pub")
        os.environ["GIT_SSH_COMMAND"] = (
            f"ssh -F none -i {root}/key -o UserKnownHostsFile={root}/known"
            " -o StrictHostKeyChecking=accept-new"
        )

        with gitea(program, root / "gitea") as token:
            common.run("git", "init", "-b", "main", f"{root}/shop")
            os.chdir(root / "shop")
            Path("Dockerfile").write_text(DOCKERFILE)
            for name, url in [
                ("origin", f"http://ada:{token}@{GITEA}/ada/shop.git"),
                ("nodectl", "ssh://git@127.0.0.1:7422/direct.git"),
            ]:
                common.run("git", "remote", "add", name, url)

            access = ["--token-file", f"{root}/gitea/ada.token", "--allow-http"]
            url = f"http://{GITEA}/ada/shop"
            nodectl("git", "repo", "add", url, "-a", "shop", "--poll", "1h", *access)

            # After a webhook the leader looks once more, which could find the next push early.
            results = []
            for number in range(args.rounds + 1):
                time.sleep(6)
                results.append(measure(nodectl, f"version {number}"))

    total, build, direct = (median(column) for column in zip(*results[1:]))
    print(common.machine())
    print(
        f"push to Gitea until the new response {total:.2f} s, of which the build {build:.2f} s"
        f" (medians; target {build + 2:.2f} s); git push to the node {direct:.2f} s"
    )


if __name__ == "__main__":
    main()
