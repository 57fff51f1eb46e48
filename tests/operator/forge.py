"""A forge on loopback: git's own HTTP backend, and the part of Gitea's API that connected repositories use.

The fields are those of `PullRequest`, `PRBranchInfo` and `CreateStatusOption` in Gitea's `modules/structs`.
"""

import json
import os
import re
import subprocess
import threading
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

PORT = 3000
# Apps follow this branch, which is not the default one.
BRANCH = "stable"


def git(directory: Path, *arguments: str) -> str:
    command = ["git", "-C", str(directory), *arguments]
    return subprocess.check_output(command, text=True).strip()


def commit_all(directory: Path) -> str:
    if not (directory / ".git").exists():
        git(directory, "init", "-q", "-b", "main")
    git(directory, "add", "-A")
    git(directory, "commit", "-q", "--allow-empty", "-m", "Change the page")
    return git(directory, "rev-parse", "HEAD")


@dataclass
class Repository:
    path: Path
    # The head of pull request 1, while it is open.
    pull_request: str | None = None
    statuses: list[dict[str, str]] = field(default_factory=list)

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{PORT}/team/{self.path.name}"

    def push(self, source: Path, *refs: str) -> str:
        commit = commit_all(source)
        git(source, "push", "-qf", str(self.path), *(f"HEAD:{ref}" for ref in refs))
        return commit

    def api(self, path: str) -> object:
        """`None` is status 404."""
        request = {
            "number": 1,
            "state": "open" if self.pull_request else "closed",
            "head": {"ref": "feature", "sha": self.pull_request, "repo": {"id": 1}},
            "base": {"ref": BRANCH, "repo": {"id": 1}},
        }
        replies = {
            "": {"id": 1, "default_branch": "main"},
            "/hooks": [],
            "/pulls": [request] if self.pull_request else [],
            "/pulls/1": request,
        }
        return replies.get(path)


class Forge(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", PORT), Handler)
        self.root = Path("forge").resolve()
        self.repositories: dict[str, Repository] = {}
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def create(self, name: str) -> Repository:
        path = self.root / "team" / name
        path.mkdir(parents=True)
        git(path, "init", "-q", "--bare", "-b", "main")
        self.repositories[name] = Repository(path)
        return self.repositories[name]

    def handle_error(self, *_: Any) -> None:
        """A node that is killed leaves broken connections."""


class Handler(BaseHTTPRequestHandler):
    server: Forge

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        call = re.fullmatch(r"/api/v1/repos/team/(\w+)(.*)", path)
        if not call:
            return self.serve_git(path, query, body)

        repository = self.server.repositories[call[1]]
        if call[2].startswith("/statuses/"):
            repository.statuses.append(json.loads(body))
            return self.reply(201, body)
        value = repository.api(call[2])
        self.reply(404 if value is None else 200, json.dumps(value).encode())

    do_POST = do_GET

    def serve_git(self, path: str, query: str, body: bytes) -> None:
        request = {
            "GIT_PROJECT_ROOT": str(self.server.root),
            "GIT_HTTP_EXPORT_ALL": "1",
            "REQUEST_METHOD": self.command,
            "PATH_INFO": path,
            "QUERY_STRING": query,
            "CONTENT_TYPE": self.headers.get("Content-Type", ""),
            "HTTP_CONTENT_ENCODING": self.headers.get("Content-Encoding", ""),
            "HTTP_GIT_PROTOCOL": self.headers.get("Git-Protocol", ""),
        }
        command, environment = ["git", "http-backend"], os.environ | request
        done = subprocess.run(
            command, input=body, env=environment, capture_output=True, check=False
        )
        head, _, data = done.stdout.partition(b"\r\n\r\n")
        kind = re.search(r"Content-Type: ([^\r]+)", head.decode())
        self.reply(200 if kind else 404, data, kind[1] if kind else "text/plain")

    def reply(self, status: int, body: bytes, kind: str = "application/json") -> None:
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass
