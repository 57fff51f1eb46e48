#!/bin/bash
# The checks inside the machine of tests/systemd/small-server. A user in a network namespace plays the workstation.
# The machine has no network, so a directory stands in for the bucket, and local images for those of registries.
set -euo pipefail
cd /home/op
failures=0

workstation() {
    ip netns exec workstation runuser -u op -- env HOME=/home/op PATH="/home/op/bin:$PATH" sh -ec "$1" </dev/null 2>&1 | cat
}

# Usage: expect PATTERN COMMAND...
expect() {
    local output
    echo "\$ ${*:2}"
    if output=$("${@:2}" 2>&1) && grep -Eq -- "$1" <<<"$output"; then
        echo "$output"
    else
        echo "FAILED: wanted '$1', got: $output"
        failures=$((failures + 1))
    fi
}

code_block() { sed -n "/^\`\`\`$1/,/^\`\`\`\$/{//!p}" example.md; }

create_workstation() {
    ip netns add workstation
    ip link add eth0 up type veth peer name eth0 netns workstation
    ip addr add 10.0.0.1/24 dev eth0
    ip -n workstation addr add 10.0.0.2/24 dev eth0
    ip -n workstation link set eth0 up
    ip route add default via 10.0.0.2

    useradd op
    mkdir .ssh image
    printf '%s\n' 'StrictHostKeyChecking accept-new' 'Compression no' >.ssh/config
    ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
    install -D .ssh/id_ed25519.pub /root/.ssh/authorized_keys
    code_block toml | sed '/^# nodectl-cluster.toml/,$d' >nodectl.toml
    code_block toml | sed -n 's|"s3://.*"|"/srv/backups"|; /^# nodectl-cluster.toml/,$p' >nodectl-cluster.toml
    echo 'ingress.acme_directory = "https://127.0.0.1:14000/dir"' >>nodectl-cluster.toml
    cat >image/migrate <<'SCRIPT'
#!/bin/sh
exec psql "$DATABASE_URL" -c 'create table if not exists orders as select 42 as id'
SCRIPT
    cat >image/Dockerfile <<'DOCKERFILE'
# Only the files of that image: an app that inherits its VOLUME is refused with several instances.
FROM scratch
COPY --from=postgres:19 / /
COPY --chmod=755 migrate /app/bin/
COPY busybox /opt/tool/
WORKDIR /app
RUN ln -s /usr/lib/postgresql/*/bin/psql /bin/; echo healthy >healthz; cat /proc/self/attr/current >build-profile
STOPSIGNAL SIGKILL
CMD exec /opt/tool/busybox httpd -f -p $PORT
DOCKERFILE
    cp /bin/busybox image/
    chown -R op .
}

add_node_behind_firewalld() {
    timeout 600 sh -c "until firewall-cmd --state; do sleep 5; done"
    firewall-cmd --add-port=7400/tcp
    expect '10.0.0.1:80 accepts no connection' workstation "$(code_block sh | head -n 1)"
    expect 'closes port 80 and port 443 .*firewall-cmd' nodectl node doctor
    firewall-cmd --add-service=http --add-service=https
    expect '^0$' sh -c 'nodectl node doctor | grep "closes port" | wc -l'
}

follow_example() {
    workstation 'nodectl image load postgres.tar; nodectl image build image -t shop:1.4'
    expect 'v1 serves' workstation "$(code_block sh | sed 1d)"
    expect '^healthy$' workstation 'busybox wget -qO- --header "Host: shop.localhost" http://10.0.0.1/healthz'

    expect 'v2 serves' workstation 'nodectl config set MODE=new'
    expect '^42$' nodectl run -a shop -- sh -c "psql \$DATABASE_URL -Atc 'table orders'"
    expect '^oom_kill 0$' grep oom_kill /proc/vmstat
    expect '^-800$' cat "/proc/$(pgrep -ox postgres)/oom_score_adj"
    nodectl node show | cat
    free -m
}

profiles_of_the_host_stay_out_of_containers() {
    echo 'profile tool /opt/tool/busybox { /opt/tool/* mr, }' | apparmor_parser -qr
    expect '^healthy$' nodectl exec shop -- sh -c '/opt/tool/busybox cat /app/healthz'
    expect '^healthy$' nodectl run -a shop -- /opt/tool/busybox cat /app/healthz
    expect '^nodectl-default' nodectl exec shop -- cat /app/build-profile
    expect '^0$' sh -c 'dmesg | grep DENIED | wc -l'
}

trap 'journalctl -b -n 40 --no-pager' EXIT
create_workstation
add_node_behind_firewalld
follow_example
profiles_of_the_host_stay_out_of_containers
[ "$failures" = 0 ]
trap - EXIT
echo "all checks passed"
