#!/usr/bin/env bash
# The functions that the guides call in their replay comments. replay.py sources this file in new
# network, mount and process namespaces, with a scratch directory as the home directory.

FIXTURES=$(dirname "${BASH_SOURCE[0]}")

# The machine is 10.0.0.1, has no route out, and is its own name server and certificate authority.
prepare_machine() {
    [ $$ = 1 ] || { echo "run this through replay.py"; return 1; }
    export NODECTL_NO_DOCKER_HUB=1 SSL_CERT_FILE=~/ca.pem USER=ann TZ=UTC
    mkdir ~/lib ~/srv
    echo nameserver 127.0.0.1 >~/resolv.conf
    mount --bind ~/lib /var/lib && mount --bind ~/srv /srv && mount -t tmpfs tmpfs /run &&
        mount --bind ~/resolv.conf /etc/resolv.conf || return

    hostname node-1
    ip link set lo up
    ip link add eth0 up type veth peer name lan
    ip link set lan up
    ip address add 10.0.0.1/24 dev eth0
    ip route add default dev eth0

    start_name_server && start_certificate_authority && write_image && mkdir /srv/shop && cd /srv/shop || return
}

start_name_server() {
    keymgr -t nodectl hmac-sha256 >~/tsig.key
    printf '%s\n' '@ SOA ns1 admin 1 60 60 600 1' '@ NS ns1' 'ns1 A 127.0.0.1' '* A 10.0.0.1' >~/example.com.zone
    cat ~/tsig.key - >~/knot.conf <<END
server:
  listen: 127.0.0.1@53
  rundir: $HOME
database:
  storage: $HOME
acl:
  - id: update
    key: nodectl
    action: update
zone:
  - domain: example.com
    storage: $HOME
    acl: update
END
    knotd -c ~/knot.conf &>~/knot.log &
}

start_certificate_authority() {
    new_certificate -subj '/CN=Example CA' -keyout ~/ca.key -out ~/ca.pem
    certify '*.example.com' ~/server.pem ~/server.key
    cat >~/pebble.json <<END
{"pebble": {"listenAddress": "10.0.0.1:14000", "certificate": "$HOME/server.pem", "privateKey": "$HOME/server.key",
  "certificateValidityPeriod": 7776000}}
END
    PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 \
        pebble -config ~/pebble.json &>~/pebble.log &
}

new_certificate() { openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 "$@"; }

# certify HOST CERTIFICATE KEY
certify() {
    new_certificate -CA ~/ca.pem -CAkey ~/ca.key -subj "/CN=$1" -addext "subjectAltName=DNS:$1" \
        -addext basicConstraints=CA:FALSE -out "$2" -keyout "$3"
}

# BusyBox with the files of image/ stands in for every image of the guides.
write_image() {
    cp -r "$FIXTURES/image" ~/rootfs
    cp "$(command -v busybox)" ~/rootfs/bin/
    chroot ~/rootfs /bin/busybox --install -s /bin
    tar -C ~/rootfs -cf ~/layer.tar .
    umoci init --layout ~/layout && umoci new --image ~/layout:base &&
        umoci raw add-layer --image ~/layout:base ~/layer.tar
}

# images NAME:TAG...
images() {
    local name
    for name; do
        umoci config --image ~/layout:base --tag next --config.cmd bin/server --config.env "IMAGE=$name" &&
            skopeo --insecure-policy copy "oci:$HOME/layout:next" "oci-archive:$HOME/image.tar:$name" &&
            nodectl image load ~/image.tar || return
    done
}

# one_node [OPTION OF init...]
one_node() {
    nodectl init --advertise 10.0.0.1 --zone a --no-tokens "$@" &>~/node.log &
    await '^ready' cat ~/node.log &&
        nodectl ingress set --acme-directory https://ca.example.com:14000/dir && images shop:1.4
}

three_nodes() {
    export NODECTL_ADDR=unix:///var/lib/nodectl-nodes/api.sock
    nodectl dev --nodes 3 &>~/node.log &
    await 'any 1 node ✔' nodectl cluster show && images shop:1.4
}

# Writes the manifest of `shop`, with the given lines.
manifest() { printf '%s\n' 'app = "shop"' 'image = "shop:1.4"' "$@" >nodectl.toml; }

shop() { manifest "$@" && nodectl deploy --yes; }

# Prints the page's latest example.
example() { cat ~/block; }

# await PATTERN COMMAND...
await() {
    local deadline=$((SECONDS + 300))
    until grep -Eq "$1" <<<"$("${@:2}" 2>&1)"; do
        [ $SECONDS -lt $deadline ] || { "${@:2}"; return 1; }
        sleep 0.5
    done
}

# Accepts every request at port 9000, as a webhook or log collector does.
start_receiver() {
    python3 -c '
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

class Accept(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()

    do_GET = do_POST

ThreadingHTTPServer(("10.0.0.1", 9000), Accept).serve_forever()' &>~/receiver.log &
    await 200 curl -si http://10.0.0.1:9000/
}

commit() {
    git init -q -b main && git add -A && git -c user.name=Ann -c user.email=ann@example.com commit -m "$1"
}

# A second machine on the network stands in for GitHub's issuer, and for the service that gives a job its ID token.
start_github_issuer() {
    local host=token.actions.githubusercontent.com
    GITHUB_ISSUER=https://$host
    mkdir ~/issuer && certify $host ~/issuer/issuer.pem ~/issuer/issuer.key || return
    echo "10.0.0.2 $host" | cat /etc/hosts - >~/hosts && mount --bind ~/hosts /etc/hosts || return
    ip netns add github && ip link set lan netns github && ip -n github link set lan up &&
        ip -n github address add 10.0.0.2/24 dev lan || return

    env -C ~/issuer ip netns exec github python3 "$FIXTURES/../fixtures/ci_issuer.py" $GITHUB_ISSUER &>~/issuer.log &
    await jwks_uri curl -s --cacert ~/ca.pem $GITHUB_ISSUER/.well-known/openid-configuration
}

# Prints the name of the trust that the page's latest command has added.
last_trust() { grep -om1 'trust-[^ ]*' ~/shown; }

# run_job JOB TRUST REF: runs the commands of a job in the page's workflow, as a runner without a login does.
run_job() {
    local script
    script=$(example | awk -v job="$1:" '/^  [a-z]/ { is_in = $1 == job } is_in && sub(/^ *(- )?run: /, "")')
    jq -n --arg ref "$3" \
        '{sub: "repo:acme/shop", repository: "acme/shop", repository_id: "123456", run_id: "8812", $ref}' >~/issuer/claims.json
    [ -n "$script" ] &&
        env HOME="$(mktemp -d ~/runner.XXXX)" GITHUB_STEP_SUMMARY=~/summary ACTIONS_ID_TOKEN_REQUEST_TOKEN=runner \
            ACTIONS_ID_TOKEN_REQUEST_URL="$GITHUB_ISSUER/token?api-version=2.0" bash -eo pipefail -c "${script//trust-…/$2}"
}

# tenant_with_app TENANT APP
tenant_with_app() {
    nodectl tenant add "$1" && NODECTL_TENANT=$1 images "$2:1" && nodectl --tenant "$1" deploy --image "$2:1"
}

new_ssh_key() {
    export GIT_SSH_COMMAND="ssh -q -F none -i $HOME/.ssh/id_ed25519 -o UserKnownHostsFile=$HOME/.ssh/known_hosts"
    GIT_SSH_COMMAND+=" -o StrictHostKeyChecking=accept-new"
    mkdir ~/.ssh && ssh-keygen -q -t ed25519 -N '' -C ann@laptop -f ~/.ssh/id_ed25519
}

# postgres_image NAME:TAG: this machine's Postgres stands in for every version.
postgres_image() {
    sh "$FIXTURES/../cluster/postgres-image.sh" ~/postgres.tar "$1" "$(pg_config --bindir)" &&
        nodectl image load ~/postgres.tar
}

# The app `shop` with the volume `data`, and a store.
shop_with_backups() {
    shop '[process.web]' 'volumes = ["data:/data"]' && nodectl exec shop -- sh -c 'echo order >/data/orders' &&
        nodectl backups set --store /srv/backups && await '^shop/data.1 +ok' nodectl backups show
}

# The database `main` with one row, and its first backup.
database_with_backup() {
    postgres_image postgres:15 && nodectl db add postgres main --image postgres:15 &&
        nodectl db connect main -c 'CREATE TABLE orders AS SELECT 1 AS id' && await restorable nodectl db show main
}

# Ends the node, and leaves an empty data directory. A background job then stands in for systemd.
lose_machine() {
    local directory=/var/lib/nodectl
    kill "$(cat $directory/lock)" && flock $directory/lock true && mv $directory /var/lib/lost || return

    # shellcheck disable=SC2317 # The page calls it.
    nodectl() {
        [ "${*: -1}" = --service ] || { command nodectl "$@"; return; }
        command nodectl "${@:1:$#-1}" &>~/restore.log &
        await '^ready' cat ~/restore.log && cat ~/restore.log
    }
}

# The app `shop` on the database `main`, after a second release whose migration has dropped a column.
shop_after_migration() {
    postgres_image postgres:15 && nodectl db add postgres main --image postgres:15 &&
        nodectl db connect main -c 'CREATE TABLE orders AS SELECT 1 AS id' && await restorable nodectl db show main &&
        shop 'databases = ["main"]' && shop 'databases = ["main"]' 'deploy.release_command = "bin/migrate"' &&
        nodectl db connect main -c 'ALTER TABLE orders DROP id'
}

# The table `coupons` was there 20 seconds ago, and is gone now.
drop_coupons() {
    nodectl db connect main -c "CREATE TABLE coupons AS SELECT 'WINTER' AS code" &&
        await restorable nodectl db show main && sleep 21 && nodectl db connect main -c 'DROP TABLE coupons'
}

# One session locks the table `orders`, and another waits. The page calls the first one 4711.
lock_orders() {
    nodectl db connect main -c BEGIN -c 'LOCK orders' -c 'SELECT pg_sleep(600)' &>~/holder.log &
    await pg_sleep nodectl db show main || return
    nodectl db connect main -c 'ALTER TABLE orders ADD note text' &>~/waiter.log &
    await 'db kill' nodectl why shop || return

    HOLDER=$(nodectl why shop | sed -n 's/.*db kill main \([0-9]*\).*/\1/p')
    # shellcheck disable=SC2317 # The page calls it.
    nodectl() { command nodectl "${@/#4711/$HOLDER}"; }
}

# A new app `shop`, whose worker's tasks succeed for a while, and fail since its second release.
shop_with_failing_worker() {
    # shellcheck disable=SC2016 # The worker's shell expands it.
    local worker=('[process.worker]' 'init = true' 'command = "while :; do echo $RESULT; sleep 0.2; done"')
    nodectl app rm shop --yes && shop 'env.RESULT = "task send_mail succeeded"' "${worker[@]}" && sleep 15 &&
        shop 'env.RESULT = "ERROR task send_mail raised SMTPAuthenticationError"' "${worker[@]}"
}
