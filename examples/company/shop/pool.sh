#!/bin/sh
# Runs PgBouncer before the database in DATABASE_URL. Only the instance's own containers reach it, so they need no password.
set -eu
umask 077

pattern='^postgres(ql)?://([^:]+):([^@]+)@([^:]+):([0-9]+)/([^?]+).*'
server=$(echo "$DATABASE_URL" | sed -E "s,$pattern,user=\\2 password=\\3 host=\\4 port=\\5 dbname=\\6,")

# /dev/shm is in memory, so the password reaches no disk.
cat >/dev/shm/pgbouncer.ini <<END
[databases]
shop = $server

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = 6432
unix_socket_dir =
auth_type = any
pool_mode = transaction
; The default of 15 seconds would prolong a failover.
server_login_retry = 1
log_connections = 0
log_disconnections = 0
END
exec /usr/sbin/pgbouncer /dev/shm/pgbouncer.ini
