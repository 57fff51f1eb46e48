#!/bin/sh
# Masks the temporary copy in whose container it runs, and loads the copy's dump into a new data directory.
#
#   mask.sh mask SOCKET_DIR <MASK
#   mask.sh load SOCKET_DIR DATA_DIR NEW_DATA_DIR SETTINGS_QUERY
#
# Any message of Postgres may quote a private value. So nothing is logged, and the only output is `finished`, or
# `error LINE SQLSTATE` with whichever of the two is known.
exec 2>/dev/null
export PGHOST="$2" PGUSER=postgres PGDATABASE=postgres
export PGOPTIONS='-c log_min_messages=panic -c client_min_messages=error -c default_transaction_read_only=off
    -c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0'

run() {
    psql -Xq -v ON_ERROR_STOP=1 -v VERBOSITY=sqlstate -o /dev/null -f - "$@" 2>&1 | LC_ALL=C sed -nE '
        s/^psql:<stdin>:([0-9]+): [^ ]+:  ([0-9A-Z]{5})$/error \1 \2/p
        s/^psql:<stdin>:([0-9]+): (ERROR|FATAL|error):.*/error \1/p
        s/^nodectl-finished$/finished/p'
}

# The new server has this role already.
without_superuser() {
    while IFS= read -r line; do
        [ "$line" = 'CREATE ROLE postgres;' ] && break
        printf '%s\n' "$line"
    done
    cat
}

# The last line comes only after a complete dump. The comment records the original's passwords, which are left out.
dump() {
    pg_dumpall --no-role-passwords &&
        printf '%s\n' '\connect postgres' 'COMMENT ON ROLE replicator IS NULL;' &&
        psql -XAtq -v ON_ERROR_STOP=1 -c "$1" &&
        printf '%s\n' '\echo nodectl-finished'
}

if [ "$1" = mask ]; then
    export PGDATABASE=app PGCLIENTENCODING=UTF8
    run
    exit 0
fi

new=$4
socket=$2/masked
# The image's extensions may need the original's settings. The two servers share the container's memory.
options="-c listen_addresses= -c port=5432 -c unix_socket_directories=$socket -c shared_buffers=16MB -c fsync=off \
-c full_page_writes=off -c max_wal_size=64MB -c min_wal_size=32MB -c autovacuum=off -c logging_collector=off \
-c log_destination=stderr -c max_parallel_maintenance_workers=0 \
-c maintenance_work_mem=$(psql -XAtq -c 'SHOW maintenance_work_mem')"

umask 077
{
    mkdir -p "$socket" &&
        initdb --pgdata "$new" --username postgres --encoding=UTF8 --data-checksums --auth-local=trust \
            --auth-host=reject --no-sync &&
        cp "$3/postgresql.conf" "$3/postgresql.auto.conf" "$new" &&
        pg_ctl start --pgdata "$new" --wait --timeout 600 --log /dev/null --options "$options"
} >/dev/null </dev/null || exit 0

outcome=$(dump "$5" | without_superuser | run -h "$socket")
psql -XAtq -h "$socket" -c 'SELECT datname FROM pg_database WHERE datallowconn' | while IFS= read -r name; do
    PGDATABASE=$name psql -Xq -h "$socket" -c ANALYZE >/dev/null </dev/null
done
pg_ctl stop --pgdata "$new" --wait --timeout 3600 >/dev/null && printf '%s\n' "$outcome"
exit 0
