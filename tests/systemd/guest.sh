#!/bin/bash
# The checks inside the machine of tests/systemd/run. Each boot runs one function of the last section.
set -euo pipefail
cd /root
data='/srv/data/node 1'
export NODECTL_ADDR="unix://$data/api.sock"

fail() {
    echo "FAILED: $*"
    journalctl -b -n 40 --no-pager -u 'nodectl*'
    systemctl poweroff --force
    exit 1
}

# Usage: expect PATTERN COMMAND...    Only the output counts, not the exit status.
expect() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -Eq -- "$1" <<<"$output" || fail "${*:2} printed no '$1' but: $output"
}

check() {
    echo "check: $1"
    "$1"
}

wait_ready() {
    for _ in $(seq 120); do
        nodectl exec "$1" -- test -e /tmp/up 2>/dev/null && return
        sleep 1
    done
    fail "$1 did not start"
}

# An app that stops on SIGINT, takes $2 seconds for it, and records every signal on its volume.
deploy_recorder() {
    cat >"$1.toml" <<TOML
app = "$1"
image = "base:1"
[process.main]
command = ["sh", "/recorder", "$2"]
memory = "32MB"
volumes = ["log:/log"]
exclusive = $3
stop = { signal = "INT", grace = "5m" }
TOML
    nodectl deploy -f "$1.toml" >/dev/null
    wait_ready "$1"
}

# Usage: expect_record APP WORDS    Also clears the record.
expect_record() {
    wait_ready "$1"
    expect "^$2\$" nodectl exec "$1" -- sh -c 'xargs </log/signals; rm /log/signals'
}

build_step() {
    printf 'FROM base:1\nRUN %s\n' "$1" >step/Dockerfile
    nodectl image build step -t step:1 "${@:2}"
}

recorder_pids() { pgrep -f '^sh /recorder'; }

install_node() {
    nodectl init --service --data-dir "$data" >/dev/null
    mkdir base step
    cp /bin/busybox base/
    cat >base/recorder <<'SCRIPT'
(trap 'echo child-TERM >>/log/signals' TERM; while :; do sleep 5; done) &
trap 'echo TERM >>/log/signals' TERM
trap 'echo INT >>/log/signals; [ -e /tmp/hurry ] || sleep $1; echo done >>/log/signals; exit' INT
touch /tmp/up
while :; do sleep 1000 & wait $!; done
SCRIPT
    printf '%s\n' 'FROM scratch' 'COPY busybox /bin/' 'COPY recorder /' \
        'RUN ["/bin/busybox", "sh", "-c", "/bin/busybox --install -s /bin; mkdir -p /tmp"]' >base/Dockerfile
    nodectl image build base -t base:1 >/dev/null
    deploy_recorder quick 3 false
}

limits_hold_with_swap() {
    fallocate -l 256M /swap
    chmod 600 /swap
    mkswap -q /swap
    swapon /swap
    expect '^0$' nodectl exec quick -- cat /sys/fs/cgroup/memory.swap.max
    expect 'limit 32 MB.*--memory' build_step 'dd if=/dev/zero of=/dev/null bs=100M count=1' --memory 32MB
    swapoff /swap
}

commands_and_builds_die_before_apps() {
    local before
    before=$(recorder_pids)
    expect '^1000$' nodectl run -a quick -- cat /proc/self/oom_score_adj
    expect '^137$' nodectl exec quick -- sh -c 'tail /dev/zero; echo $?'
    expect '^1$' sh -c 'sleep 2; cat /sys/fs/cgroup/nodectl-*/1.1/memory.oom.group'
    expect 'host ran out of memory: only' build_step 'tail /dev/zero' --memory 4GB

    # Memory that the scheduler believes to be free.
    mount -t tmpfs -o size=500M ballast /mnt
    fallocate -l 450M /mnt/ballast
    expect 'host ran out of memory before' nodectl run -a quick --memory 600MB -- tail /dev/zero
    expect 'killed a command: the host is out of memory' journalctl -u nodectl --no-pager
    umount /mnt
    [ "$(recorder_pids)" = "$before" ] || fail "the app was restarted"
}

node_outlasts_a_program_that_fills_the_memory() {
    local before group
    before=$(recorder_pids)
    expect '^[89][0-9]{8}$' sh -c 'cat /sys/fs/cgroup/nodectl-*/memory.max'
    for group in /sys/fs/cgroup/{system.slice{,/nodectl.service},nodectl-*{,/proxy}}; do
        expect '^[0-9]{8,9}$' cat "$group/memory.min"
    done

    # Leaves 20 MB, which is less than a quarter of the reserve.
    mount -t tmpfs -o size=1G ballast /mnt
    for _ in $(seq 30); do
        awk '/^MemAvailable/ && $2 > 20000 { print $2 - 20000 }' /proc/meminfo |
            xargs -r -I KB fallocate -l KBK "$(mktemp -p /mnt)"
        nodectl events | grep 'low on memory' >/dev/null && break
        sleep 1
    done
    expect 'node guest is low on memory' nodectl events
    umount /mnt
    [ "$(recorder_pids)" = "$before" ] || fail "the app was restarted"
}

restart_keeps_containers_and_waits_for_the_node() {
    local before
    before=$(recorder_pids)
    systemctl set-property --runtime nodectl MemoryMax=800000000
    systemctl restart nodectl
    expect '"memory_bytes": (699|700)[0-9]{6}' nodectl node ls -o json
    [ "$(recorder_pids)" = "$before" ] || fail "the app was restarted"
}

failure_is_explained_and_logged_as_an_error() {
    systemctl stop nodectl
    expect 'systemctl start nodectl' nodectl status
    expect 'sudo systemctl start' setpriv --reuid nobody env -C / -u NODECTL_ADDR HOME=/tmp nodectl status
    flock "$data/lock" systemctl start nodectl 2>/dev/null && fail "a node that cannot start was reported ready"
    systemctl restart nodectl
    expect 'another node is running' journalctl -u nodectl -p err --no-pager
}

fill_data_disk() {
    fallocate -l "$(df --output=avail -B1 /srv/data | tail -n 1 | xargs)" /srv/data/filler
    # The rest is reserved for root.
    expect 'No space left' dd if=/dev/zero of=/srv/data/filler-2 bs=1M
    expect 'No space left' dd if=/dev/zero of=/srv/data/filler-2 bs=4k oflag=append conv=notrunc
}

node_boots_on_a_full_disk() {
    expect '^active$' systemctl is-active nodectl
    # The node's reserve has the space for its container.
    wait_ready quick
    expect '^disk-pressure: node guest' nodectl cluster show

    rm /srv/data/filler*
    nodectl exec quick -- rm -f /log/signals
}

expect_clean_host() {
    local left
    left=$({
        pgrep -af '^(nodectl|sh /recorder)' || true
        ip -br link
        nft list tables
        systemctl list-units --all --no-legend
        find /sys/fs/cgroup /etc/systemd/system
        find /run/nodectl -mindepth 1 ! -name ids
    } | grep -E 'nodectl|ndctl|recorder' || true)
    [ -z "$left" ] || fail "left behind: $left"
}

uninstall_keeps_only_the_data() {
    # Without the node process, so that the command cannot rely on it.
    systemctl stop nodectl
    nodectl node service uninstall
    expect_clean_host

    nodectl node service install --data-dir "$data"
    systemctl enable --now nodectl
    expect_record quick 'INT done'
}

purge_keeps_only_the_data() {
    cp /usr/bin/nodectl copy
    dpkg --purge nodectl
    hash -r
    expect_clean_host
    test -e "$data/node.toml"

    ./copy node service uninstall --delete-data --data-dir "$data"
    test ! -e "$data"
}

as_op() { runuser -u op -- env -C /home/op -u NODECTL_ADDR HOME=/home/op "$@"; }

node_add_installs_a_service_for_a_sudo_user() {
    useradd --create-home --password '*' op
    echo 'op ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/op
    install copy /home/op/nodectl
    as_op mkdir .ssh
    as_op ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
    as_op cp .ssh/id_ed25519.pub .ssh/authorized_keys

    local add=(./nodectl node add op@10.0.2.15 --ssh-option StrictHostKeyChecking=no --ssh-option Compression=no)
    expect 'is now node guest' as_op "${add[@]}"
    expect 'is already node guest' as_op "${add[@]}"
    expect '^enabled' systemctl is-enabled nodectl

    expect 'usermod -aG nodectl' as_op nodectl node ls --context local
    usermod -aG nodectl op
    expect '^guest ' as_op nodectl node ls --context local
    nodectl node service uninstall --delete-data
    expect_clean_host
}

# The server is a second node in a network namespace. It and the client are ordered before the service, so systemd
# stops them after it. The client prints the suite's result.
poweroff_of_a_worker_fails_no_request() {
    export NODECTL_ADDR=unix:///root/peer/api.sock
    ip netns add peer
    ip link add to-peer type veth peer name uplink netns peer
    ip address add 10.9.0.1/24 dev to-peer
    ip link set to-peer up
    printf '%s\n' 'link set lo up' 'address add 10.9.0.2/24 dev uplink' 'link set uplink up' \
        'route add default via 10.9.0.1' | ip -n peer -batch -
    systemd-run --unit peer -p Type=notify -p TimeoutStartSec=10min -p NetworkNamespacePath=/run/netns/peer \
        -p KillMode=mixed -p Before=nodectl-workloads.service \
        /usr/local/bin/nodectl init --name peer --timing wan --no-tokens --data-dir /root/peer
    for _ in $(seq 120); do
        nodectl node cordon peer 2>/dev/null && break
        sleep 1
    done

    nodectl user token add --kind worker >worker-token
    grep -om1 'nodectl1-[^ ]*' worker-token | nodectl join 10.9.0.2 --token - --disposable --service
    nodectl image build base -t base:1 >/dev/null
    cat >shop.toml <<'TOML'
app = "shop"
image = "base:1"
[process.web]
command = ["sh", "-c", "echo shop >/tmp/index.html; exec httpd -f -p 8080 -h /tmp"]
port = 8080
memory = "32MB"
TOML
    nodectl deploy -f shop.toml >/dev/null
    nodectl node uncordon peer
    # Only a stop of the containers moves the app.
    systemctl restart nodectl
    expect 'web\.1 .* guest ' nodectl status shop

    cat >client <<'SCRIPT'
exec >/dev/ttyS1 2>&1
trap 'is_over=1' TERM
served=0 failed=0
request() {
    if busybox wget -qO /dev/null --header 'Host: shop.localhost' http://10.9.0.2/; then
        served=$((served + 1))
    else
        failed=$((failed + 1))
    fi
}
until [ "${is_over-}" ]; do
    request
    touch /root/client-started
    sleep 0.3
done
request

echo "$served requests were served, and $failed failed"
journalctl -b -n 15 --no-pager -u nodectl
nodectl node ls | tee /root/nodes
[ $failed = 0 ] && grep -q '^peer ' /root/nodes && ! grep -q '^guest ' /root/nodes && echo 'all checks passed'
SCRIPT
    systemd-run --unit client -p After=peer.service -p Before=nodectl-workloads.service -p KillMode=mixed \
        -E NODECTL_ADDR -E HOME sh /root/client
    until [ -e client-started ]; do sleep 1; done
    systemctl poweroff
}

boot_1() {
    check install_node
    check limits_hold_with_swap
    check commands_and_builds_die_before_apps
    check node_outlasts_a_program_that_fills_the_memory
    check restart_keeps_containers_and_waits_for_the_node
    check failure_is_explained_and_logged_as_an_error

    # Longer than both an exclusive lease and systemd's default timeout.
    deploy_recorder slow 95 true
    systemctl reboot
}

boot_2() {
    echo "check: reboot gives each app its signal and grace period"
    expect srv-data.mount systemctl show -p Requires nodectl
    expect_record quick 'INT done'
    expect_record slow 'INT done'
    nodectl exec slow -- touch /tmp/hurry
    nodectl app stop slow

    systemctl stop nodectl
    systemctl reboot
}

boot_3() {
    echo "check: so does a reboot while the service is stopped"
    expect_record quick 'INT done'

    fill_data_disk
    systemctl reboot
}

boot_4() {
    check node_boots_on_a_full_disk
    check uninstall_keeps_only_the_data
    check purge_keeps_only_the_data
    check node_add_installs_a_service_for_a_sudo_user
    check poweroff_of_a_worker_fails_no_request
}

set -o errtrace
trap 'fail "line $LINENO: $BASH_COMMAND"' ERR
echo >>boots
"boot_$(wc -l <boots)"
