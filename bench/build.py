#!/usr/bin/env python3
"""Times a cold build and a one-line rebuild with nodectl and buildah, alternating in one run.

Both keep a layer cache on the same disk and start with the base image loaded. The Dockerfile has two
stages; its dependency step writes --files small files. Debian: buildah runc busybox-static iproute2.
"""

import argparse
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

import common

DOCKERFILE = """\
FROM localhost/base:1 AS dependencies
RUN ["/bin/busybox", "--install", "-s", "/bin"]
WORKDIR /app
COPY lockfile .
RUN mkdir modules && for n in $(seq {files}); do printf %8192s $n > modules/$n; done

FROM localhost/base:1
WORKDIR /app
COPY --from=dependencies /app/modules modules
COPY src src
RUN /bin/busybox cat src/* > bundle
CMD ["httpd", "-f", "-p", "8080"]
"""


def write_project(directory: Path, files: int) -> None:
    (directory / "src").mkdir(parents=True)
    (directory / "Dockerfile").write_text(DOCKERFILE.format(files=files))
    (directory / "lockfile").write_text("1\n")
    for number in range(100):
        (directory / f"src/{number}.js").write_text(f"// {number}\n" * 200)


def timed_build(tool: Callable[..., str], project: Path, flags: list[str]) -> float:
    """Changes one line of the project and returns the seconds that its build takes."""
    (project / "src/main.js").write_text(f"// {time.time_ns()}\n")
    start = time.monotonic()
    tool("build", "-t", "app", *flags, str(project))
    return time.monotonic() - start


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--files", type=int, default=5000)
    args = parser.parse_args()
    common.own_network()
    common.need("buildah", "runc", "busybox")
    with common.nodectl() as (nodectl, _, data):
        root = Path(data).parent

        def buildah(*words: str) -> str:
            storage = [
                f"--root={root}/store",
                f"--runroot={root}/run",
                "--storage-driver=overlay",
            ]
            return str(common.run("unshare", "--mount", "buildah", *storage, *words))

        project = root / "project"
        write_project(project, args.files)
        base = root / "base"
        base.mkdir()
        shutil.copy("/bin/busybox", base)
        (base / "sh").symlink_to("busybox")
        (base / "Dockerfile").write_text("FROM scratch\nCOPY . /bin\n")
        for tool in (nodectl, buildah):
            tool("build", "-t", "localhost/base:1", str(base))
        buildah_flags = ["--layers", "--pull-never", "--runtime=runc", "--network=host"]
        # Its default limits are above those that an unprivileged CI machine may set.
        buildah_flags += ["--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"]
        print(common.machine())
        for name, flags, target in (
            ("cold", ["--no-cache"], 0.7),
            ("rebuild", [], 0.3),
        ):
            ours, theirs = [], []
            for _ in range(args.rounds):
                ours.append(timed_build(nodectl, project, flags))
                theirs.append(timed_build(buildah, project, flags + buildah_flags))
            print(
                f"{name}: nodectl {median(ours):.2f} s, buildah {median(theirs):.2f} s, "
                f"ratio {median(ours) / median(theirs):.2f} (target {target})"
            )


if __name__ == "__main__":
    main()
