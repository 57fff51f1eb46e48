"""The app that the operator deploys: a busybox image that shows its variables and files, and its source code."""

import hashlib
import io
import json
import shutil
import tarfile
from pathlib import Path

from state import Commit
from steps import HOSTS, MEMBERS, PROJECT, TEMPLATE, VARIABLES, VOLUMES

IMAGE = "base:1"
SHOW = f"""#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
[ -e /www/page ] && read -r PAGE </www/page
read -r name </proc/sys/kernel/hostname
printf '%s\\n' "page=$PAGE" "hostname=$name" "color=$COLOR" "MAIL_KEY=$MAIL_KEY"
printf '%s\\n' {" ".join(f'"{name}=${name}"' for name in VARIABLES)}
for volume in {" ".join(f"/{name}" for name in VOLUMES)}; do
    [ -d $volume ] && echo $volume=mounted
    for file in $volume/*; do
        [ -e $file ] && echo "$file=$(busybox cat $file)"
    done
done
"""
WRITE = """#!/bin/sh
echo "${QUERY_STRING#*=}" >"${QUERY_STRING%=*}" && printf 'Content-Type: text/plain\\r\\n\\r\\nwritten'
"""
# The probe must not fail on a busy machine.
PROCESS = [
    "[process.web]",
    "port = 8080",
    'cpu = "10m"',
    'memory = "64MB"',
    'health = { timeout = "1m", grace = "5m" }',
]


def write_source(directory: Path, name: str, commit: Commit, defect: str = "") -> Path:
    """`defect` is `crash` or `migration`, for a commit that cannot be deployed."""
    settings = commit.manifest
    lines = [f'app = "{name}"']
    if "mail-key" in settings:
        lines.append('env.MAIL_KEY = { secret = "mail-key" }')
    if defect == "migration":
        lines.append('deploy.release_command = "busybox false"')

    lines += PROCESS
    if defect == "crash":
        lines.append('command = "busybox false"')
    if "color" in settings:
        lines.append(f'env.COLOR = "{settings["color"]}"')
    if "hostname" in settings:
        lines.append(f'hostname = "{settings["hostname"]}"')
    lines.append(f"volumes = {mounts([it for it in VOLUMES if it in settings])}")
    lines += [f'[[route]]\nhost = "{host}"' for host in HOSTS if host in settings]

    directory.mkdir(parents=True, exist_ok=True)
    (directory / "nodectl.toml").write_text("\n".join(lines) + "\n")
    (directory / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY page /www/page\n")
    (directory / "page").write_text(f"{commit.page}\n")
    return directory


def mounts(volumes: list[str]) -> str:
    return json.dumps([f"{volume}:/{volume}" for volume in volumes])


def write_compose_file(path: Path, commit: Commit) -> Path:
    services = {}
    for port, member in enumerate(MEMBERS, start=8001):
        service = {
            "image": IMAGE,
            "ports": [f"{port}:8080"],
            "environment": {"PAGE": commit.page},
            "volumes": ["data:/data"],
        }
        if "hostname" in commit.manifest:
            service["hostname"] = commit.manifest["hostname"]
        services[member.removeprefix(f"{PROJECT}-")] = service

    project = {"name": PROJECT, "services": services, "volumes": {"data": None}}
    path.write_text(json.dumps(project, indent=2))
    return path


def write_catalogue(directory: Path, commit: Commit) -> Path:
    """It has one template, in Coolify's format."""
    variables = ["SERVICE_URL_WEB_8080", f"PAGE={commit.page}", "TITLE=${TITLE:-}"]
    service = {"image": IMAGE, "environment": variables, "volumes": ["data:/data"]}
    if "hostname" in commit.manifest:
        service["hostname"] = commit.manifest["hostname"]

    directory.mkdir(exist_ok=True)
    text = json.dumps({"services": {"web": service}}, indent=2)
    (directory / f"{TEMPLATE}.yaml").write_text(text)
    return directory.resolve()


def write_image(path: Path, name: str = IMAGE, page: str = "") -> Path:
    """Writes an OCI archive. A `page` in the image takes precedence over the variable PAGE."""
    files = {"oci-layout": b'{"imageLayoutVersion":"1.0.0"}'}

    def blob(kind: str, data: bytes) -> dict[str, object]:
        digest = hashlib.sha256(data).hexdigest()
        files[f"blobs/sha256/{digest}"] = data
        media_type = f"application/vnd.oci.image.{kind}"
        return {
            "mediaType": media_type,
            "digest": f"sha256:{digest}",
            "size": len(data),
        }

    busybox = Path(shutil.which("busybox") or "/bin/busybox").read_bytes()
    programs = {"bin/busybox": busybox, "bin/sh": busybox}
    scripts = {"www/cgi-bin/show": SHOW.encode(), "www/cgi-bin/write": WRITE.encode()}
    pages = {"www/page": f"{page}\n".encode()} if page else {}
    layer = blob("layer.v1.tar", tar(programs | scripts | pages))

    command = "trap exit TERM; busybox httpd -f -p 8080 -h /www & wait"
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Cmd": ["sh", "-c", command], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    }
    config_blob = blob("config.v1+json", json.dumps(config).encode())
    manifest = {"schemaVersion": 2, "config": config_blob, "layers": [layer]}
    image = blob("manifest.v1+json", json.dumps(manifest).encode())
    image["annotations"] = {"io.containerd.image.name": f"docker.io/library/{name}"}

    index = {"schemaVersion": 2, "manifests": [image]}
    path.write_bytes(tar(files | {"index.json": json.dumps(index).encode()}))
    return path


def tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size, info.mode = len(data), 0o755
            archive.addfile(info, io.BytesIO(data))
    return buffer.getvalue()
