#!/usr/bin/env python3
"""OCI conformance of several runtimes side by side: ours, crun and runc.

Two suites. The clauses of runtime-spec 1.2 as tests/oci has them; tests of what a runtime may
decide for itself are skipped for others. And the validation programs of opencontainers/runtime-tools,
if their source is given: Debian's golang-github-opencontainers-runtime-tools-dev has the libraries
that they use and not the programs, which are in the folder `validation` of the source.

  cargo test --test oci --no-run && bench/oci_validation.py [--runtime PATH]... [--source RUNTIME_TOOLS]

Debian: crun runc busybox-static, and for the programs golang-go, golang-github-google-uuid-dev and
golang-github-opencontainers-runtime-tools-dev. Debian's source package has the programs, but lacks
vendor/github.com/mndrix/tap-go. As root."""

import argparse, json, os, pathlib, re, shutil, subprocess, sys, tempfile

HERE = pathlib.Path(__file__).resolve().parent.parent
GOPATH = "/usr/share/gocode"
IMPORT = "github.com/opencontainers/runtime-tools"
PATIENCE_S = 300


def clauses(runtime):
    """Each clause's verdict: ok, FAILED, or hung for those that did not end in time."""
    build = subprocess.run(["cargo", "test", "--test", "oci", "--no-run", "--message-format=json"], cwd=HERE,
                           stdout=subprocess.PIPE, check=True, text=True)
    messages = [json.loads(line) for line in build.stdout.splitlines() if line.startswith("{")]
    program = next(m["executable"] for m in messages if m.get("executable") and m["target"]["name"] == "oci")
    env = dict(os.environ)
    if runtime:
        env["OCI_RUNTIME"] = runtime
    names = subprocess.run([program, "--list", "--format=terse"], stdout=subprocess.PIPE, text=True, check=True)
    verdicts = {}
    for line in names.stdout.splitlines():
        name = line.removesuffix(": test")
        try:
            done = subprocess.run([program, "--exact", name, "--nocapture"], env=env, stdout=subprocess.PIPE,
                                  stderr=subprocess.STDOUT, text=True, timeout=30)
            verdicts[name] = "skipped" if "skipped:" in done.stdout else "ok" if done.returncode == 0 else "FAILED"
        except subprocess.TimeoutExpired:
            verdicts[name] = "hung"
    return verdicts


def build_programs(source, folder):
    """The validation programs and what they need beside them: runtimetest and a root file system."""
    tree = folder / "go" / "src" / IMPORT
    tree.parent.mkdir(parents=True)
    shutil.copytree(source, tree)
    env = dict(os.environ, GOPATH=f"{folder}/go:{GOPATH}", GO111MODULE="off", CGO_ENABLED="0")
    made = {}
    for main in sorted((tree / "validation").glob("*/*.go")):
        name = main.parent.name
        if name != "util" and "package main" in main.read_text():
            build = subprocess.run(["go", "build", "-o", str(folder / name), f"{IMPORT}/validation/{name}"], env=env,
                                   stderr=subprocess.PIPE, text=True)
            if build.returncode == 0:
                made[name] = folder / name
            else:
                print(f"{name} can't be built: {build.stderr.strip().splitlines()[-1]}", file=sys.stderr)
    subprocess.run(["go", "build", "-o", str(folder / "runtimetest"), f"{IMPORT}/cmd/runtimetest"], env=env, check=True)
    for archive in source.glob("rootfs-*.tar.gz"):
        shutil.copy(archive, folder)
    return made


def programs(made, runtime, folder):
    """A program passes when it ends with 0 and nothing it says is `not ok`. Those about hooks have no such lines: they
    say an error, or nothing. Each has mounts of its own, since a container without a mount namespace leaves
    its own behind."""
    apart = ["unshare", "--mount", "--ipc", "--propagation", "private"]
    verdicts = {}
    for name, program in made.items():
        try:
            done = subprocess.run([*apart, str(program)], cwd=folder, env=dict(os.environ, RUNTIME=runtime), text=True,
                                  stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=PATIENCE_S)
            lines = done.stdout.splitlines()
            bad = [line for line in lines if re.match(r"\s*not ok", line) and "# SKIP" not in line.upper()]
            if "1..0" in lines:
                bad += [line for line in lines if re.match(r'\s*"?error"?: ', line) and line[0] == " "]
            verdicts[name] = "ok" if done.returncode == 0 and not bad else "FAILED"
        except subprocess.TimeoutExpired:
            verdicts[name] = "hung"
    return verdicts


def table(title, columns):
    """A line for each test on which the runtimes differ, and the sums."""
    names = list(next(iter(columns.values())))
    print(f"\n{title}")
    for name in names:
        verdicts = [column[name] for column in columns.values()]
        if len(set(verdicts)) > 1 or "FAILED" in verdicts:
            print(f"  {name:<74}" + "".join(f"{verdict:>10}" for verdict in verdicts))
    for name, column in columns.items():
        counts = {word: list(column.values()).count(word) for word in ("ok", "FAILED", "hung", "skipped")}
        print(f"  {name}: " + ", ".join(f"{count} {word}" for word, count in counts.items()) + f" of {len(names)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runtime", action="append", help="another runtime [default: crun and runc]")
    parser.add_argument("--source", type=pathlib.Path, help="the source of opencontainers/runtime-tools")
    args = parser.parse_args()
    others = args.runtime or [path for path in map(shutil.which, ("crun", "runc")) if path]
    columns = {"nodectl": clauses(None)}
    columns |= {pathlib.Path(other).name: clauses(other) for other in others}
    table("Clauses of runtime-spec 1.2 (tests/oci)", columns)
    if not args.source:
        return
    with tempfile.TemporaryDirectory() as folder:
        folder = pathlib.Path(folder)
        ours = folder / "nodectl-oci"
        ours.symlink_to(HERE / "target/debug/nodectl")
        made = build_programs(args.source, folder)
        columns = {"nodectl": programs(made, str(ours), folder)}
        columns |= {pathlib.Path(other).name: programs(made, other, folder) for other in others}
        table("Validation programs of opencontainers/runtime-tools", columns)


if __name__ == "__main__":
    main()
