"""Makes images with WordPress and MariaDB from two releases of Debian, and an image with Gitea."""

import shutil
from functools import partial
from pathlib import Path

import images
from commands import cached, run, shell

SUITES = ["bookworm", "trixie"]
PACKAGES = (
    "base-files,busybox-static,bash,git,mariadb-server,php-cli,php-mysql,wordpress"
)
# No package's scripts have run. The unused files would double the size of each image.
FINISH = """
rm -rf var/cache var/lib/apt usr/share/{doc,fonts,locale,man,perl} usr/lib/*/perl
rm -f usr/bin/{aria_*,myisam*,innochecksum} usr/share/wordpress/wp-config.php
find usr/bin -name 'mariadb-*' ! -name mariadb-install-db -delete
chroot . /bin/busybox --install -s /bin
[ -e usr/bin/env ] || ln -s /bin/env usr/bin/env
chmod 1777 tmp
"""


def prepare(cache, gitea):
    for suite in SUITES:
        cached(cache / suite, partial(extract_debian, suite))
    cached(cache / "gitea", lambda directory: shutil.copy(gitea, directory / "gitea"))


def load(cache):
    overlay = Path(__file__).with_name("overlay")
    config = {"Env": ["PATH=/usr/sbin:/usr/bin:/bin"]}
    for suite in SUITES:
        images.load([f"apps:{suite}"], cache / suite, [overlay], config)
    images.load(["gitea:1"], cache / "bookworm", [overlay, cache / "gitea"], config)


def extract_debian(suite, directory):
    root = directory / "root"
    options = ["--variant=extract", f"--include={PACKAGES}"]
    run("unshare", "--mount", "mmdebstrap", *options, suite, root)
    shell(FINISH, root)
    images.pack(root, directory / "layer.tar")
