"""The CLI and a visitor of the cluster under test."""

import contextlib
import http.client
import subprocess
import sys


def nodectl(*words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    command = [sys.argv[1], *words]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=600, check=False)


def visit(app: str, path: str = "/", status: int = 200) -> str | None:
    """The release that answered with `status`, or None for a failed request."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8080, timeout=90)) as connection:
        try:
            connection.request("GET", path, headers={"Host": f"{app}.localhost"})
            response = connection.getresponse()
            return response.read().decode().strip() if response.status == status else None
        except (OSError, http.client.HTTPException):
            return None
