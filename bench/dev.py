#!/usr/bin/env python3
"""Times a save under `nodectl dev`, until the changed line is served. The peer is Flask's own reloader.

The base image is packed from this machine's Python and Flask. Set NODECTL to choose the binary.
Debian: python3-flask iproute2.
"""

import argparse
import http.client
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median

import common

sys.path.append(str(common.ROOT / "tests/clustered"))

import image

PYTHON = Path("/usr/bin/python3")
PACKAGES = ["flask", "werkzeug", "jinja2", "markupsafe", "itsdangerous", "click"]
PAGE = "LINE"
FLASK_APP = 'import flask\napp = flask.Flask(__name__)\n@app.get("/")\ndef page():\n    return "LINE"\n'
DOCKERFILE = """FROM python:1
WORKDIR /app
COPY . .
EXPOSE 5000
CMD ["python3", "-m", "flask", "run", "--host", "0.0.0.0"]
"""
PROCFILE = f"web: {PYTHON} -m flask run --port $PORT\n"


def pack_python(work: Path) -> Path:
    root = work / "root"
    (root / "usr/bin").mkdir(parents=True)
    shutil.copy(PYTHON, root / "usr/bin")
    installed = Path("/usr/lib/python3/dist-packages")
    trees = [Path("/usr/lib") / PYTHON.resolve().name, *(installed / name for name in PACKAGES)]
    for tree in trees:
        shutil.copytree(tree, root / tree.relative_to("/"), ignore=shutil.ignore_patterns("config-3*", "test"))

    image.copy_libraries(root, [str(PYTHON), *map(str, root.rglob("*.so"))])
    return image.pack(work, "python:1")


@contextmanager
def running(command: list[str], directory: Path) -> Iterator[None]:
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.send_signal(signal.SIGINT)


def served_page() -> str | None:
    """Returns None while nothing answers."""
    try:
        with closing(http.client.HTTPConnection("127.0.0.1", 8080, timeout=30)) as connection:
            connection.request("GET", "/", headers={"Host": "shop.localhost"})
            return connection.getresponse().read().decode()
    except (OSError, http.client.HTTPException):
        return None


def timed_save(file: Path, template: str, line: str) -> float:
    def is_served() -> bool:
        # Faster polls would take the cores from the deploy.
        time.sleep(0.01)
        return served_page() == line

    file.write_text(template.replace("LINE", line))
    return common.until(f"the page {line!r}", is_served)


def measure(command: list[str], files: dict[str, str], rounds: int, work: Path) -> list[float]:
    """Saves the first of `files` again and again, while `command` runs in their directory."""
    directory = work / "shop"
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, text in files.items():
        (directory / name).write_text(text)
    edited, template = next(iter(files.items()))

    times = []
    with running(command, directory):
        common.until("the first page", lambda: served_page() == "LINE")
        for number in range(rounds):
            # Time to type. Its length varies, since Flask's reloader polls once a second.
            time.sleep(4 + number / rounds)
            times.append(timed_save(directory / edited, template, f"version {number}"))
    return times


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    rounds = parser.parse_args().rounds
    common.own_network()
    print(common.machine())

    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)

        def dev(name: str, *flags: str) -> list[str]:
            return [common.NODECTL, "dev", "--data-dir", str(work / name), *flags]

        with running(dev("image"), work):
            common.until("the node", (work / "image/api.sock").exists)
            common.run(common.NODECTL, "image", "load", str(pack_python(work)), f"--addr=unix://{work}/image/api.sock")

        cases = {
            "static page (target 0.5 s)": (dev("site", "--watch", "."), {"index.html": PAGE}),
            "Flask with a Dockerfile (target 2 s)": (
                dev("image", "--watch", "."),
                {"app.py": FLASK_APP, "Dockerfile": DOCKERFILE},
            ),
            "Flask with --no-isolation": (
                dev("host", "--watch", "--no-isolation", "."),
                {"app.py": FLASK_APP, "Procfile": PROCFILE},
            ),
            "flask run --reload": (
                [str(PYTHON), "-m", "flask", "run", "--reload", "--port", "8080"],
                {"app.py": FLASK_APP},
            ),
        }
        for name, (command, files) in cases.items():
            times = measure(command, files, rounds, work)
            print(f"{name}: median {median(times):.2f} s, maximum {max(times):.2f} s", flush=True)


if __name__ == "__main__":
    main()
