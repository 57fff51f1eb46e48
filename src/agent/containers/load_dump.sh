#!/bin/sh
# Loads the dump $1, which the command $2 wrote, in the scratch instance of a restore drill. It replaces the
# instance's databases.
#
# Exits with 0 if the dump is loaded, with 65 if it is faulty, and with another status if it cannot be tried.
dump=$1
faulty() { echo "$*"; exit 65; }
[ -r "$dump" ] || exit 1
for tool in head od tr wc tail grep; do command -v $tool >/dev/null || exit 1; done

case $(head -c 3 "$dump" | od -An -tx1 | tr -d ' ') in
    1f8b08) reader="gzip -dc" ;;
    28b52f) reader="zstd -dc" ;;
    fd377a) reader="xz -dc" ;;
    425a68) reader="bzip2 -dc" ;;
    *) reader="cat" ;;
esac
command -v "${reader% *}" >/dev/null || exit 1
$reader <"$dump" >/dev/null || faulty "it cannot be decompressed"
[ "$($reader <"$dump" | head -c 1 | wc -c)" -eq 1 ] || faulty "it is empty"

# SQLite's .dump exits with 0 for a damaged database, and then ends with ROLLBACK.
load_sqlite() {
    $reader <"$dump" | tail -n 5 | grep -qx 'COMMIT;' || faulty "it breaks off before its end"
    command -v sqlite3 >/dev/null || exit 1
    errors=$($reader <"$dump" | sqlite3 -bail '' 2>&1 >/dev/null) && exit 0
    # Other errors may be about the disk, or about functions that only the app defines.
    case $errors in *"syntax error"* | *"constraint failed"* | *"unrecognized token"*) faulty "$errors" ;; esac
    exit 1
}

# Only some dumps say what they are, and can be loaded without knowing the app.
case $($reader <"$dump" | head -c 200 | tr -d '\0') in
    *"PRAGMA foreign_keys=OFF;"*"BEGIN TRANSACTION;"*) load_sqlite ;;
    *"-- MySQL dump "* | *"-- MariaDB dump "*)
        $reader <"$dump" | tail -n 5 | grep -q '^-- Dump completed' || faulty "it breaks off before its end"
        exit 1
        ;;
    PGDMP* | toc.dat*) sql() { $reader <"$dump" | pg_restore -f -; } && tool=pg_restore ;;
    *"-- PostgreSQL database "*) sql() { $reader <"$dump"; } && tool=psql ;;
    *) exit 1 ;;
esac
command -v "$tool" >/dev/null || exit 1
sql | tail -n 10 | grep -q '^-- PostgreSQL database.* dump complete' || faulty "it breaks off before its end"

# A dump of some tables, or of the rows alone, needs others to be there.
case " ${2%%|*} " in
    *" -"[atTnN]* | *" --data-only"* | *" --table"* | *" --schema"[=\ ]* | *" --exclude-"* | *" --section"*) exit 1 ;;
esac

export PGUSER="${POSTGRES_USER:-${PGUSER:-postgres}}" PGPASSWORD="${POSTGRES_PASSWORD:-$PGPASSWORD}"
# The port is open before the recovery has ended.
while pg_isready -q; [ $? -eq 1 ]; do sleep 1; done
psql -Xqw -v ON_ERROR_STOP=1 -d template1 >/dev/null <<'SQL' || exit 1
SELECT 1 / rolsuper::int FROM pg_roles WHERE rolname = current_user;
SELECT format('DROP DATABASE %I WITH (FORCE)', datname) FROM pg_database WHERE NOT datistemplate \gexec
CREATE DATABASE postgres TEMPLATE template0;
SQL

# Roles that exist, and objects that a dump with --clean does not find, are expected.
errors=$(sql | psql -Xqw -v VERBOSITY=verbose -d postgres 2>&1 >/dev/null) || errors="$errors
error: psql stopped"
errors=$(echo "$errors" | grep -E '(ERROR|FATAL|error): ' | grep -v 'ERROR:  42710: role ')
case " ${2%%|*} " in
    *dump*" -c "* | *" --clean"*)
        errors=$(echo "$errors" | grep -vE 'ERROR:  (42P01|42704|42883|3F000|3D000|55006|2BP01): ')
        ;;
esac
# A full disk or too little memory says nothing about the dump.
case $errors in *"ERROR:  53"*) exit 1 ;; esac
[ -z "$errors" ] || faulty "$(echo "$errors" | head -n 3)"
