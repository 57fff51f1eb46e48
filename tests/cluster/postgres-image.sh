#!/bin/sh
# Packs a Postgres of this machine as an archive for `nodectl image load`. The image has the user, directories
# and variables of the official one, which tests cannot pull.
#
#   postgres-image.sh ARCHIVE TAG BIN_DIR [EXTRA_ROOT]
set -eu
archive=$1 tag=$2 bin=$3 extra=${4:-}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
umask 022
mkdir -p "$root/bin" "$root/etc" "$root/run" "$root/var/lib" "$root/docker-entrypoint-initdb.d"
pack() { cp -RL --parents --no-preserve=ownership "$@" "$root"; }

programs=
for name in postgres initdb pg_ctl pg_controldata pg_basebackup pg_rewind pg_waldump pg_isready psql pg_dump \
    pg_dumpall pg_restore pgbench; do
    programs="$programs $bin/$name"
done
modules=
for name in plpgsql dict_snowball libpqwalreceiver pgoutput pgcrypto citext pg_trgm postgres_fdw; do
    modules="$modules $("$bin/pg_config" --pkglibdir)/$name.so"
done
# shellcheck disable=SC2046,SC2086 # The paths have no spaces.
pack $programs $modules /bin/bash "$("$bin/pg_config" --sharedir)" \
    $(ldd $programs $modules /bin/bash | grep -v ':$' | grep -o '/[^ ]*' | sort -u)
for path in /usr/lib/locale/C.utf8 /usr/share/zoneinfo/UTC /usr/share/zoneinfo/Etc /usr/share/zoneinfo/Europe; do
    if [ -e "$path" ]; then pack "$path"; fi
done

cp "$(command -v busybox)" "$root/bin/busybox"
for applet in $(busybox --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
done

# The official one also ends by running its arguments.
# shellcheck disable=SC2016
printf '%s\n' '#!/bin/sh' 'exec "$@"' >"$root/bin/docker-entrypoint.sh"
chmod +x "$root/bin/docker-entrypoint.sh"

printf '%s\n' root:x:0:0::/root:/bin/sh postgres:x:999:999::/var/lib/postgresql:/bin/sh >"$root/etc/passwd"
printf '%s\n' root:x:0: postgres:x:999: >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
ln -s /run "$root/var/run"
install -d -m 1777 "$root/tmp"
install -d -m 1777 -o 999 -g 999 "$root/var/lib/postgresql" "$root/run/postgresql"
if [ -n "$extra" ]; then cp -a "$extra/." "$root"; fi

tar -C "$root" --numeric-owner -cf "$work/layer.tar" .
version=$("$bin/postgres" --version | cut -d ' ' -f 3)
major=${version%%.*}
architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
cat >"$work/config.json" <<JSON
{
  "architecture": "$architecture", "os": "linux",
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d ' ' -f 1)"] },
  "config": {
    "Env": ["PATH=/usr/local/bin:/bin:$bin", "LANG=C.UTF-8", "PG_MAJOR=$major", "PG_VERSION=$version",
            "PGDATA=/var/lib/postgresql/$major/docker"],
    "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["postgres"], "StopSignal": "SIGINT",
    "ExposedPorts": { "5432/tcp": {} }, "Volumes": { "/var/lib/postgresql": {} }
  }
}
JSON
config=$(sha256sum <"$work/config.json" | cut -d ' ' -f 1).json
mv "$work/config.json" "$work/$config"
echo "[{ \"Config\": \"$config\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"layer.tar\"] }]" >"$work/manifest.json"

tar -C "$work" -cf "$archive.$$" manifest.json "$config" layer.tar
mv "$archive.$$" "$archive"
