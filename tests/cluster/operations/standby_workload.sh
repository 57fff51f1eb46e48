#!/bin/sh
# Writes each number to SQLite, MariaDB, Redis and a mapped file, in that order, and then acknowledges it.
# /journal/log is outside the volumes, and all hosts share it. Its lines are:
#
#   RUN start DISK SQLITE_CHECK MARIADB_CHECK REDIS_CHECK SQLITE_ROWS MARIADB_ROWS REDIS_ROWS MAPPED_NUMBER
#   RUN wrote NUMBER UNIX_MS
set -eu

lite() { sqlite3 -bail /data/rows.db "$@"; }
maria() { mariadb --no-defaults --socket="$work/maria" --skip-column-names --batch --unbuffered "$@"; }
redis() { redis-cli -s "$work/redis" "$@"; }

read -r run </proc/sys/kernel/random/uuid
work=/tmp/$run
busybox mkdir -p /more/maria/shop "$work"

# A database cannot be judged while it has no space to recover in.
until [ "$(busybox stat -f -c %a /data)" -gt 25000 ]; do sleep 0.5; done

mariadbd --no-defaults --user=root --datadir=/more/maria --socket="$work/maria" --skip-networking \
    --pid-file="$work/pid" --skip-grant-tables --innodb-use-native-aio=0 --innodb-buffer-pool-size=16M \
    --innodb-log-file-size=4M --innodb-log-buffer-size=2M --innodb-stats-persistent=0 \
    --innodb-temp-data-file-path="../..$work/ibtmp:12M" --aria-pagecache-buffer-size=1M --key-buffer-size=1M &
redis-server --port 0 --unixsocket "$work/redis" --dir /data --appendonly yes --appendfsync always --save '' &
until [ -S "$work/maria" ] && maria -e 'SELECT 1' && [ "$(redis ping)" = PONG ]; do sleep 0.2; done

lite 'PRAGMA journal_mode = WAL; CREATE TABLE IF NOT EXISTS numbers (n INTEGER PRIMARY KEY, filler)'
maria -e 'CREATE TABLE IF NOT EXISTS shop.numbers (n INT PRIMARY KEY) ENGINE = InnoDB'
number=$(redis scard numbers)
report=$(
    busybox stat -f -c %i /data
    lite 'PRAGMA integrity_check'
    maria -e 'CHECK TABLE shop.numbers EXTENDED' | busybox cut -f 4
    if redis-check-aof /data/appendonlydir/appendonly.aof.manifest >&2; then echo valid; else echo invalid; fi
    lite 'SELECT count(*) FROM numbers'
    maria -e 'SELECT count(*) FROM shop.numbers'
    echo "$number"
    mapped /more/mapped </dev/null
)
echo "$run start $(echo "$report" | busybox tr '\n' ' ')" >>/journal/log

# The clients keep running, and reply through one pipe.
cd "$work"
busybox mkfifo lite.in maria.in redis.in mapped.in replies
exec 7<>replies
client() { "$@" >&7 || echo failed >&7; }
client lite <lite.in &
client maria <maria.in &
client redis <redis.in &
client mapped /more/mapped <mapped.in &
exec 3>lite.in 4>maria.in 5>redis.in 6>mapped.in
read -r reply <&7

commit() {
    echo "$1"
    read -r reply <&7
    [ "$reply" = 1 ]
}

while true; do
    number=$((number + 1))
    commit "PRAGMA synchronous = FULL; REPLACE INTO numbers VALUES ($number, randomblob(500)); SELECT 1;" >&3
    commit "REPLACE INTO shop.numbers VALUES ($number); SELECT 1;" >&4
    commit "SADD numbers $number" >&5
    echo "$number" >&6
    read -r reply <&7
    [ "$reply" != failed ]
    # The test cuts the power by shutting the file system down, which this script outlives. A sync that overlaps the
    # shutdown can report success for a dropped write, but a later open fails.
    : </more/mapped
    echo "$run wrote $number $reply" >>/journal/log
    sleep 0.1
done
