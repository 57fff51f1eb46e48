"""Makes stand-ins for Docker Hub's images from Debian's packages."""

import hashlib
import json
import tempfile
from pathlib import Path

from commands import HERE, run

PACKAGES = [
    *["passwd", "tzdata", "curl", "jq", "python3-venv", "nodejs"],
    *["rails", "ruby-pg", "ruby-rails-propshaft"],
    *["apache2", "libapache2-mod-php", "php-pgsql", "php-xml", "php-laravel-framework"],
]
MEDIA_TYPE = "application/vnd.oci.image."
PATH = "PATH=/usr/local/bin:/usr/sbin:/usr/bin"


def install_debian(directory):
    run(
        *["unshare", "--mount", "mmdebstrap", "--variant=essential"],
        "--dpkgopt=force-unsafe-io",
        "--dpkgopt=path-exclude=/usr/share/doc/*",
        "--dpkgopt=path-exclude=/usr/share/locale/*",
        f"--include={','.join(PACKAGES)}",
        *["trixie", directory / "root"],
    )
    pack(directory / "root", directory / "layer.tar")


def load_heroku(debian, packages):
    names = ["heroku/heroku:26-build", "heroku/heroku:26"]
    load(
        names, debian, [HERE / "heroku", packages], {"User": "1000:1000", "Env": [PATH]}
    )


def load_real_heroku(stack: Path, buildpacks: Path) -> None:
    """Loads Heroku's two images, and adds the buildpacks to the one that builds."""
    run("nodectl", "image", "load", stack)
    name = "heroku/heroku:26-build"
    with tempfile.NamedTemporaryFile("w") as dockerfile:
        print(f"FROM {name}\nCOPY . /buildpacks", file=dockerfile, flush=True)
        run("nodectl", "image", "build", buildpacks, "-f", dockerfile.name, "-t", name)


def load_ruby(debian):
    version = run("chroot", debian / "root", "ruby", "-e", "print RUBY_VERSION")
    variables = [PATH, "LANG=C.UTF-8", "BUNDLE_APP_CONFIG=/usr/local/bundle"]
    load([f"ruby:{version}-slim"], debian, [HERE / "ruby"], {"Env": variables})


def load(names, debian, directories, config):
    """Loads Debian with one more layer for each directory."""
    with tempfile.TemporaryDirectory(dir=debian.parent) as temporary:
        layout = Path(temporary)
        (layout / "blobs/sha256").mkdir(parents=True)
        archives = [debian / "layer.tar"]
        archives += [pack(each, layout / f"{each.name}.tar") for each in directories]
        layers = [add_blob(layout, each, "layer.v1.tar") for each in archives]

        image = {
            "os": "linux",
            "architecture": run("dpkg", "--print-architecture").strip(),
            "config": config,
            "rootfs": {
                "type": "layers",
                "diff_ids": [each["digest"] for each in layers],
            },
        }
        manifest = {
            "schemaVersion": 2,
            "config": add_json(layout, "config", image),
            "layers": layers,
        }
        descriptor = add_json(layout, "manifest", manifest)
        named = [
            descriptor | {"annotations": {"io.containerd.image.name": name}}
            for name in names
        ]
        index = {"schemaVersion": 2, "manifests": named}
        (layout / "index.json").write_text(json.dumps(index))
        (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
        for archive in archives[1:]:
            archive.unlink()

        run("nodectl", "image", "load", layout)


def pack(directory, archive):
    run(
        "tar",
        "-C",
        directory,
        "--numeric-owner",
        "--exclude=./dev/*",
        "-cf",
        archive,
        ".",
    )
    return archive


def add_json(layout, kind, document):
    (layout / kind).write_text(json.dumps(document))
    return add_blob(layout, layout / kind, f"{kind}.v1+json")


def add_blob(layout, path, media_type):
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    (layout / "blobs/sha256" / digest).hardlink_to(path)
    return {
        "mediaType": MEDIA_TYPE + media_type,
        "digest": f"sha256:{digest}",
        "size": path.stat().st_size,
    }
