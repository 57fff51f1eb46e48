#!/bin/sh
# Builds the images of examples/shop from Debian's packages, as an OCI layout in DIR/layout.
# Packages are only extracted: nothing is installed on this machine.
# Usage: shop-images.sh DIR [base]
# With `base`, the only image stands in for that of the Dockerfile's FROM, with its packages already there.
set -eu
here=$(dirname "$(readlink -f "$0")")
cd "$1"
mkdir -p debs/partial lists/partial root/tmp
: >status

apt_get() {
    apt-get -qq -o Dir::State::status="$PWD/status" -o Dir::State::Lists="$PWD/lists" \
        -o Dir::Cache="$PWD" -o Dir::Cache::archives="$PWD/debs" -o APT::Sandbox::User=root "$@"
}
apt_get update
apt_get install --download-only --no-install-recommends dash coreutils gunicorn python3-psycopg2
[ $# = 2 ] || apt_get install --download-only --no-install-recommends libc-bin util-linux postgresql redis-server
# Postgres needs these only for JIT compilation and for Debian's wrapper scripts.
rm -f debs/libllvm* debs/libz3* debs/*perl* debs/locales*
for package in debs/*.deb; do dpkg-deb -x "$package" root; done
for dir in bin lib lib64; do [ -e "root/$dir" ] || ln -s "usr/$dir" "root/$dir"; done
rm -rf root/usr/share/doc root/usr/share/man root/usr/share/locale
chmod 1777 root/tmp
printf '%s\n' root:x:0:0::/:/bin/sh postgres:x:999:999::/:/bin/sh nobody:x:65534:65534::/:/bin/sh >root/etc/passwd
printf '%s\n' root:x:0: postgres:x:999: nogroup:x:65534: >root/etc/group

if [ $# = 2 ]; then
    install root/bin/true root/usr/bin/apt-get
    umoci init --layout layout
    umoci new --image layout:12-slim
    umoci insert --image layout:12-slim root /
    exit
fi
install -D "$here/../../../examples/shop/shop.py" root/app/shop.py

# Like the official image: starts as root, takes over the volume, then reads the secret as postgres.
cat >root/postgres-entrypoint <<'SCRIPT'
#!/bin/sh -e
if [ "$(id -u)" = 0 ]; then
    install -d -m 700 -o postgres -g postgres "$PGDATA" /var/run/postgresql
    exec setpriv --reuid postgres --regid postgres --clear-groups "$0" "$@"
fi
if [ ! -e "$PGDATA/PG_VERSION" ]; then
    initdb --encoding UTF8 --pwfile "$POSTGRES_PASSWORD_FILE"
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec "$@" -c 'listen_addresses=*' -c jit=off
SCRIPT
# The official Redis image is compiled with protected mode off.
printf '#!/bin/sh\nexec "$@" --protected-mode no\n' >root/redis-entrypoint
chmod 755 root/*-entrypoint

umoci init --layout layout
umoci new --image layout:base
umoci insert --image layout:base root /
umoci config --image layout:base --tag shop --config.workingdir /app --config.user nobody
umoci config --image layout:base --tag redis --config.entrypoint /redis-entrypoint \
    --config.workingdir /data --config.volume /data --config.exposedports 6379/tcp
umoci config --image layout:base --tag postgres --config.entrypoint /postgres-entrypoint --config.cmd postgres \
    --config.env "PATH=/usr/lib/postgresql/$(ls root/usr/lib/postgresql)/bin:/usr/bin:/bin" \
    --config.env PGDATA=/var/lib/postgresql/data --config.volume /var/lib/postgresql/data \
    --config.exposedports 5432/tcp --config.stopsignal SIGINT
