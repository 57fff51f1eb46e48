#!/usr/bin/env python3
"""Generates a project of each framework, and deploys it as docs/frameworks.md says.

Each app must accept a form over HTTPS, serve its assets, and be redeployed under load without a
failed request. Needs root, mmdebstrap, Postgres, Node.js 26, and the registries of Debian, PyPI
and npm. The node and its builds run offline, in a network namespace.

With --buildpacks and --stack, Heroku's real buildpacks replace the stand-ins. They download runtimes
and packages, so the node then runs on the caller's network, where it needs ports 443 and 8080.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import images
import manual
from commands import HERE, REPOSITORY, append, cached, run, wait_for
from projects import PROJECTS
from visitor import Visitor, under_load

# Rails has a Dockerfile, and the Laravel project takes its framework from Debian's image.
WITH_REAL_BUILDPACKS = ["django", "next", "vite"]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=Path)
    parser.add_argument("names", nargs="*", help=", ".join(PROJECTS))
    parser.add_argument(
        "--cache", type=Path, help="keep downloads and generated projects here"
    )
    parser.add_argument(
        "--buildpacks",
        type=Path,
        help="a directory with the real buildpacks, in nodejs/ and python/",
    )
    parser.add_argument(
        "--stack",
        type=Path,
        help="an archive of heroku/heroku:26-build and heroku/heroku:26",
    )
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if bool(arguments.buildpacks) != bool(arguments.stack):
        parser.error("--buildpacks and --stack need each other")
    available = WITH_REAL_BUILDPACKS if arguments.buildpacks else list(PROJECTS)
    if unknown := set(arguments.names) - set(available):
        parser.error(f"cannot run {', '.join(unknown)}: choose from {available}")

    with tempfile.TemporaryDirectory() as temporary:
        cache = (arguments.cache or Path(temporary)).resolve()
        if arguments.isolated:
            with node(arguments.binary.resolve(), Path(temporary)):
                project = PROJECTS[arguments.names[0]](cache)
                if arguments.buildpacks:
                    images.load_real_heroku(arguments.stack, arguments.buildpacks)
                else:
                    project.load_images()
                check(project, Path(temporary))
            return

        cached(cache / "debian", images.install_debian)
        cached(cache / "postgres", pack_postgres)
        for name in arguments.names or available:
            cached(cache / name, PROJECTS[name](cache).generate)
            command = [
                *[sys.executable, "-B", __file__],
                arguments.binary,
                name,
                f"--cache={cache}",
                "--isolated",
            ]
            if arguments.buildpacks:
                command += ["--buildpacks", arguments.buildpacks]
                command += ["--stack", arguments.stack]
            else:
                command = ["unshare", "--net", *command]
            subprocess.run(command, check=True)


def check(project, home):
    source = home / "shop"
    shutil.copytree(project.cache / project.name / "shop", source, symlinks=True)
    shutil.copytree(HERE / "apps" / project.name, source, dirs_exist_ok=True)
    project.add_pages(source)
    run("nodectl", "image", "load", project.cache / "postgres/image.tar")
    manual.follow(project.title, source)

    authority = home / "data/local-ca.pem"
    visitor = Visitor(authority)
    wait_for("the certificate", visitor.can_connect)
    project.submit(visitor, visitor.open("/notes"), "first-note")

    open_tab = visitor.open("/notes")
    append(source / project.style_sheet, ".second-release { color: red }\n")
    with under_load(authority, "/notes") as loads:
        run("nodectl", "deploy", cwd=source)

    assert "second-release" not in open_tab.asset_text
    assert "second-release" in visitor.open("/notes").asset_text
    project.submit(visitor, open_tab, "second-note")
    project.check(visitor, open_tab)
    print(f"ok {project.name}: {len(loads)} page loads during the redeploy", flush=True)


def pack_postgres(directory):
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    script = REPOSITORY / "tests/cluster/postgres-image.sh"
    run("sh", script, directory / "image.tar", manual.POSTGRES_IMAGE, programs)


@contextmanager
def node(binary, home):
    run("ip", "link", "set", "lo", "up")
    (home / "nodectl").symlink_to(binary)
    os.environ["PATH"] = f"{home}:{os.environ['PATH']}"
    os.environ["NODECTL_ADDR"] = f"unix://{home}/data/api.sock"
    os.environ["NODECTL_NO_DOCKER_HUB"] = "1"

    log = home / "node.log"
    command = [binary, "dev", f"--data-dir={home}/data", "--https=127.0.0.1:443"]
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    try:
        wait_for(
            "the node", lambda: "ready" in log.read_text() or process.poll() is not None
        )
        yield
    except Exception:
        print(log.read_text()[-2000:], flush=True)
        subprocess.run(["nodectl", "logs", "shop"], check=False)
        raise
    finally:
        process.send_signal(signal.SIGINT)
        process.wait()


if __name__ == "__main__":
    main()
