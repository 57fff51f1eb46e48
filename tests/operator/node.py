"""A node in the current directory, and the commands and requests that reach it."""

import http.client
import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

from failure import Rule, Violation

# Only a failing run waits this long.
PATIENCE_SECONDS = int(os.environ.get("NODECTL_OPERATOR_PATIENCE", "300"))
HTTP_PORT = 8080


def wait_for(condition: Callable[[], object], longest_pause: float = 0.5) -> bool:
    deadline = time.monotonic() + PATIENCE_SECONDS
    pause = longest_pause / 10
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(pause)
        pause = min(pause * 1.5, longest_pause)
    return True


class Node:
    def __init__(self, number: int = 1, token: str = "") -> None:
        """Creates a cluster, or with a token joins that of node 1."""
        self.name = f"m{number}"
        self.ip = f"127.0.0.{number}"
        self.data = Path(f"data-{number}").resolve()
        self.log = Path(f"node-{number}.log").resolve()
        self.log_bytes_read = 0
        # The commands of the current step, what they printed, and the replies to its queries.
        self.commands: list[str] = []
        self.output = self.replies = ""
        init = ["init", "--no-tokens", "--recovery-key-file=recovery.key"]
        join = ["join", "127.0.0.1", f"--token={token}", f"--zone=z{number}"]
        self.start(
            *(join if token else init),
            f"--name={self.name}",
            *[f"--listen={self.ip}:7400", f"--hop={self.ip}:7401"],
            *[f"--http={self.ip}:{HTTP_PORT}", "--https=off"],
        )

    def start(self, *arguments: str) -> None:
        with self.log.open("ab") as log:
            offset = log.tell()
            command = ["nodectl", *arguments, f"--data-dir={self.data}"]
            self.process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

        def is_ready() -> bool:
            return b"\nready" in b"\n" + self.log.read_bytes()[offset:]

        wait_for(lambda: is_ready() or self.process.poll() is not None)
        if not is_ready():
            tail = self.log.read_text()[-1000:]
            raise Violation(Rule.SUCCEEDS, f"the node did not start: {tail}")

    def restart(self, name: str) -> None:
        self.commands.append(f"kill -{name} NODE; nodectl node run")
        self.process.send_signal(signal.Signals[name])
        self.process.wait(PATIENCE_SECONDS)
        self.start("node", "run")

    def run(self, *command: str | Path, stdin: str = "", fails: bool = False) -> str:
        """Runs a user's command, and returns its standard output."""
        line = shlex.join(map(str, command))
        self.commands.append(f"{line} <<< {shlex.quote(stdin)}" if stdin else line)
        try:
            done = subprocess.run(
                command,
                input=stdin,
                capture_output=True,
                text=True,
                timeout=PATIENCE_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Violation(Rule.SUCCEEDS, f"`{line}` did not return") from None

        printed = done.stdout + done.stderr
        self.output += printed
        if (done.returncode != 0) != fails:
            detail = f"`{line}` exited with {done.returncode}:\n{printed[-1500:]}"
            raise Violation(Rule.SUCCEEDS, detail)
        return done.stdout

    def query(self, *arguments: str) -> Any:
        """Reads JSON for the operator's own use, and leaves the command out of the report."""
        output = self.output
        reply = self.run("nodectl", *arguments, "-o", "json")
        self.commands.pop()
        self.output, self.replies = output, self.replies + reply
        return json.loads(reply)

    def get(self, host: str, path: str) -> tuple[int, str]:
        """The status is 0 if the connection fails."""
        proxy = http.client.HTTPConnection(self.ip, HTTP_PORT, PATIENCE_SECONDS)
        try:
            with closing(proxy):
                proxy.request("GET", path, headers={"Host": host})
                response = proxy.getresponse()
                return response.status, response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error)

    def take_other_output(self) -> str:
        """The replies to queries and the node's log, since the last call."""
        logged = self.log.read_bytes()[self.log_bytes_read :]
        self.log_bytes_read += len(logged)
        replies, self.replies = self.replies, ""
        return replies + logged.decode(errors="replace")
