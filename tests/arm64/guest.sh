#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the machine of tests/arm64/run: starts a node, then builds, serves and enters an app.
export PATH=/bin HOME=/root
/bin/busybox --install -s /bin

# Containers need a root from which pivot_root can leave, which the initramfs is not.
if [ -d /modules ]; then
    while read -r module; do insmod "/modules/$module"; done </modules/order
    mount -t devtmpfs dev /dev
    mount -t ext4 /dev/vda /new
    exec switch_root /new /init
fi

checks() {
    nodectl init --no-tokens --advertise 127.0.0.1 >/tmp/node.log 2>&1 &
    until grep -q '^ready' /tmp/node.log; do
        kill -0 $!
        sleep 1
    done
    nodectl node ls -o json | grep linux/arm64

    mkdir /root/app
    cd /root/app
    cp /bin/busybox .
    cat >Dockerfile <<'DOCKERFILE'
FROM scratch
COPY busybox /bin/
RUN ["/bin/busybox", "sh", "-c", "/bin/busybox --install -s /bin; mkdir /www; uname -m >/www/new; mv /www/new /www/index.html"]
EXPOSE 8080
CMD ["httpd", "-f", "-p", "8080", "-h", "/www"]
DOCKERFILE
    nodectl deploy . --name app
    wget -q -O - --header 'Host: app.localhost' http://127.0.0.1/ | grep -x aarch64

    nodectl exec app -- grep -E '^Seccomp:.2' /proc/1/status
    nodectl exec app -- sh -c 'unshare -U true 2>&1 || true' | grep 'not permitted'
    echo "all checks passed"
}

mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t devtmpfs dev /dev
mount -t tmpfs -o mode=755 run /run
mkdir /dev/pts
mount -t devpts pts /dev/pts
ip link set lo up
hostname arm

(set -e; checks)
tail -n 20 /tmp/node.log
poweroff -f
