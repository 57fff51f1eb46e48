#!/bin/sh
# Usage: gitea.sh PROGRAM DIRECTORY ADDRESS HOSTS_LINE
#
# Runs Gitea at ADDRESS:3000, with SSH on port 2222 and its data in DIRECTORY, which others must be able to reach.
# The users ada and bob have their tokens in DIRECTORY/NAME.token. HOSTS_LINE resolves the host of its webhooks.
set -eu
program=$1 directory=$2 address=$3 hosts_line=$4

# Gitea does not run as root, and its user may not be able to reach the installed program.
mkdir -p "$directory/custom/conf"
cp "$program" "$directory/gitea"
cd "$directory"
printf '127.0.0.1 localhost\n%s\n' "$hosts_line" >hosts
cat >custom/conf/app.ini <<END
RUN_USER = nobody
WORK_PATH = $directory
[server]
HTTP_ADDR = $address
ROOT_URL = http://$address:3000/
START_SSH_SERVER = true
BUILTIN_SSH_SERVER_USER = git
SSH_LISTEN_HOST = $address
SSH_PORT = 2222
LFS_START_SERVER = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
SQLITE_JOURNAL_MODE = WAL
[security]
INSTALL_LOCK = true
PASSWORD_HASH_ALGO = pbkdf2_v1
[webhook]
ALLOWED_HOST_LIST = loopback, private
SKIP_TLS_VERIFY = true
[cron.update_checker]
ENABLED = false
[actions]
ENABLED = false
[log]
LEVEL = Warn
END
ssh_keys=data/ssh
mkdir -p $ssh_keys
ssh-keygen -q -t rsa -b 2048 -N '' -f $ssh_keys/gitea.rsa
chown -R nobody .

as_nobody="setpriv --reuid=nobody --regid=nogroup --clear-groups env -i PATH=$PATH HOME=$directory USER=nobody"
$as_nobody ./gitea migrate >log 2>&1
for user in ada bob; do
    $as_nobody ./gitea admin user create --username $user --password "password-of-$user" --email $user@example.com \
        --must-change-password=false --access-token --access-token-scopes all | sed -n 's/^Access token.* //p' >$user.token
done

# shellcheck disable=SC2086
exec unshare --mount sh -c 'mount --bind hosts /etc/hosts && exec "$@"' sh $as_nobody ./gitea web >>log 2>&1
