"""The steps on each of the two machines. They share the current directory, which has the backup store."""

import json
import re
import subprocess
import sys
from pathlib import Path

import app_images
from commands import run, wait_for
from sites import Gitea, WordPress

PROJECTS = {"blog": WordPress, "code": Gitea}
SERVICES_WITH_VOLUMES = ["blog-web", "blog-db", "code-web"]


def original(cache):
    create_cluster(cache)
    for project in PROJECTS:
        install(project)
        set_title_and_host(project)
    undo("blog", migrate_wordpress())
    undo("code", damage_gitea())
    for project in PROJECTS:
        copy(project)
    drill()
    for project in PROJECTS:
        nodectl(f"project backup {project}-test")
    nodectl("backups run --cluster")


def rebuilt(_cache):
    start_node(f"cluster restore --take-over --from {Path.cwd()}/store --name m2", "rebuilt")
    for project in PROJECTS:
        wait_until_serving(site(project))
        check(site(project), "first", "second", "after-undo")
        wait_until_serving(copied_site(project))
        check(copied_site(project), "first", "second", "after-undo", "in-copy")

    for project in PROJECTS:
        # The project's record and its earlier backups have survived too.
        nodectl(f"project set {project} TITLE=Rebuilt")
        check(site(project), "first", "second", "after-undo", title="Rebuilt")
        nodectl(Path(f"{project}.undo").read_text())
        check(site(project), "first", "second")

    # Only this backup needed the newer image when the cluster was lost.
    nodectl(f"project restore blog --id {Path('migrated.id').read_text()} --yes")
    check(site("blog"), "first", "second", "after-update")


def create_cluster(cache):
    start_node("init --name m1 --no-tokens", "original")
    run(
        *[
            "openssl",
            "req",
            "-x509",
            "-newkey",
            "rsa:2048",
            "-nodes",
            "-subj",
            "/CN=test",
        ],
        *["-addext", "subjectAltName=DNS:*.example.com,DNS:*.apps.example.com"],
        *["-keyout", "key.pem", "-out", "cert.pem"],
    )
    nodectl("ingress cert add --name test --cert cert.pem --key key.pem")
    nodectl(
        "ingress set --domain apps.example.com --acme-directory https://127.0.0.1:14000/dir"
    )
    app_images.load(cache)

    Path("store").mkdir()
    nodectl(f"backups set --store {Path.cwd()}/store")
    nodectl("template add ./blogs")
    nodectl("template add ./forges")


def install(project):
    nodectl(f"deploy --template {PROJECTS[project].template} -p {project}")
    Path(f"{project}.password").write_text(login_password(project))

    new = site(project, f"{project}-web.apps")
    new.set_up()
    new.write("first")
    check(new, "first", title="Untitled")


def set_title_and_host(project):
    nodectl(f"project set {project} TITLE=Notes --host {project}.example.com")
    site(project).write("second")
    check(site(project), "first", "second")


def migrate_wordpress():
    """A successful update, to new major versions of WordPress and MariaDB."""
    change_template("blogs/wordpress.yaml", "bookworm", "trixie")
    output = nodectl("project update blog --yes")
    run("nodectl", "exec", "-a", "blog-db", "--", "grep", "trixie", "/etc/os-release")

    blog = site("blog")
    assert "Update Complete" in blog.request("/wp-admin/upgrade.php?step=1")
    blog.write("after-update")
    check(blog, "first", "second", "after-update")
    backup = re.search(r"made backup (\w+)", nodectl("project backup blog"))
    Path("migrated.id").write_text(backup[1])
    return output


def damage_gitea():
    """An update that deletes the user with all repositories, and then fails."""
    damage = "sh -c '/opt/gitea admin user delete --username ada --purge; exit 1'"
    change_template("forges/gitea/docker-compose.yml", "/opt/gitea web", damage)
    output = nodectl("project update code --yes", fails=True)

    wait_until_serving(site("code"))
    assert json.loads(site("code").request("/api/v1/users/search"))["data"] == []
    return output


def undo(project, update_output):
    advice = re.search(rf"project restore {project} --id [\w-]+", update_output)
    assert advice, "the update did not say how to undo it"
    command = f"{advice[0]} --yes"
    Path(f"{project}.undo").write_text(command)

    nodectl(command)
    check(site(project), "first", "second")
    site(project).write("after-undo")
    nodectl(f"project show {project}")


def copy(project):
    nodectl(f"project backup {project}")
    nodectl(f"project backups {project}")
    nodectl(f"project restore {project} --to {project}-test")

    copied_site(project).write("in-copy")
    check(copied_site(project), "first", "second", "after-undo", "in-copy")
    check(site(project), "first", "second", "after-undo")


def drill():
    for app in SERVICES_WITH_VOLUMES:
        assert "passed" in nodectl(f"backups drill {app}")
    for project in PROJECTS:
        check(site(project), "first", "second", "after-undo")


def check(app, *notes, title="Notes"):
    """Logs in with the password of the installation, which the container must still be given."""
    found = app.notes()
    assert found == {note: f"Grüße, {note}" for note in notes}, found
    app.check_settings(title)
    project = app.host.split(".")[0].removesuffix("-web")
    assert login_password(project) == app.password
    print(f"ok {app.host}: {', '.join(notes)}", flush=True)


def site(project, subdomain=None):
    password = Path(f"{project}.password").read_text()
    return PROJECTS[project](f"{subdomain or project}.example.com", password)


def copied_site(project):
    return site(project, f"{project}-test-web.apps")


def login_password(project):
    variables = run("nodectl", "exec", "-a", f"{project}-web", "env")
    return re.search(r"^LOGIN_PASSWORD=(\w+)$", variables, re.MULTILINE)[1]


def wait_until_serving(app):
    def is_serving():
        try:
            app.request("/")
        except AssertionError:
            return False
        return True

    wait_for(app.host, is_serving)


def change_template(name, old, new):
    path = Path(name)
    path.write_text(path.read_text().replace(old, new))
    nodectl(f"template set {path.parts[0]}")


def nodectl(line, fails=False):
    print(f"$ nodectl {line}", flush=True)
    done = subprocess.run(
        ["nodectl", *line.split()],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=1200,
        check=False,
    )
    print(done.stdout, end="", flush=True)
    assert (done.returncode != 0) == fails, f"exit status {done.returncode}"
    for file in Path().glob("*.password"):
        assert file.read_text() not in done.stdout, "a password was printed"
    return done.stdout


def start_node(line, machine):
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    Path("/run/resolv.conf").write_text("nameserver 127.0.0.1\n")
    if Path("/etc/resolv.conf").exists():
        run("mount", "--bind", "/run/resolv.conf", "/etc/resolv.conf")

    print(f"$ nodectl {line}", flush=True)
    command = [
        *["nodectl", *line.split(), f"--data-dir={Path.cwd()}/data-1"],
        *["--recovery-key-file=recovery.key", "--listen=127.0.0.1:7400"],
        *["--hop=127.0.0.1:7401", "--http=127.0.0.1:80"],
    ]
    log = Path(f"{machine}.log")
    with log.open("w") as output:
        node = subprocess.Popen(command, stdout=output, stderr=output)
    wait_for(
        "the node",
        lambda: "\nready" in f"\n{log.read_text()}" or node.poll() is not None,
    )
    assert node.poll() is None, "the node did not start"


def main(machine, cache):
    try:
        {"original": original, "rebuilt": rebuilt}[machine](Path(cache))
    except Exception:
        print(Path(f"{machine}.log").read_text()[-4000:], flush=True)
        subprocess.run(["nodectl", "status"], check=False)
        raise
    finally:
        Path("ended").touch()


if __name__ == "__main__":
    main(*sys.argv[1:])
