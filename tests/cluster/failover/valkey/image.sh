#!/bin/sh
# Packs a Valkey of this machine as an archive for `nodectl image load`. The image has the user, variables and
# entrypoint of the official one, which tests cannot pull.
#
#   image.sh ARCHIVE TAG PREFIX
set -eu
archive=$1 tag=$2 prefix=$(realpath "$3")

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
umask 022
mkdir -p "$root/bin" "$root/etc" "$root/data" "$root/usr/local/bin" "$root/usr/local/lib"

for program in "$prefix/bin/valkey-server" "$prefix/bin/valkey-cli" "$(command -v setpriv)"; do
    cp -L "$program" "$root/usr/local/bin"
    ldd "$program" | grep -o '/[^ ]*' | while read -r library; do
        case $library in
        "$prefix"/*) cp -L "$library" "$root/usr/local/lib" ;;
        *) cp -L --parents "$library" "$root" ;;
        esac
    done
done

cp "$(command -v busybox)" "$root/bin/busybox"
for applet in $(busybox --list); do
    [ -e "$root/bin/$applet" ] || ln -s busybox "$root/bin/$applet"
done

cat >"$root/usr/local/bin/docker-entrypoint.sh" <<'SCRIPT'
#!/bin/sh
if [ "$1" = valkey-server ] && [ "$(id -u)" = 0 ]; then
    find . ! -user valkey -exec chown valkey '{}' +
    exec /usr/local/bin/setpriv --reuid=999 --regid=999 --clear-groups -- "$0" "$@"
fi
umask 0077
exec "$@"
SCRIPT
chmod +x "$root/usr/local/bin/docker-entrypoint.sh"

printf '%s\n' root:x:0:0::/root:/bin/sh valkey:x:999:999::/data:/bin/sh >"$root/etc/passwd"
printf '%s\n' root:x:0: valkey:x:999: >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
install -d -m 1777 "$root/tmp"

tar -C "$root" --numeric-owner -cf "$work/layer.tar" .
version=$("$prefix/bin/valkey-server" --version | sed 's/.* v=\([^ ]*\).*/\1/')
architecture=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
cat >"$work/config.json" <<JSON
{
  "architecture": "$architecture", "os": "linux",
  "rootfs": { "type": "layers", "diff_ids": ["sha256:$(sha256sum <"$work/layer.tar" | cut -d ' ' -f 1)"] },
  "config": {
    "Env": ["PATH=/usr/local/bin:/bin", "VALKEY_VERSION=$version"], "WorkingDir": "/data",
    "Entrypoint": ["docker-entrypoint.sh"], "Cmd": ["valkey-server"], "ExposedPorts": { "6379/tcp": {} }
  }
}
JSON
config=$(sha256sum <"$work/config.json" | cut -d ' ' -f 1).json
mv "$work/config.json" "$work/$config"
echo "[{ \"Config\": \"$config\", \"RepoTags\": [\"$tag\"], \"Layers\": [\"layer.tar\"] }]" >"$work/manifest.json"

tar -C "$work" -cf "$archive.$$" manifest.json "$config" layer.tar
mv "$archive.$$" "$archive"
