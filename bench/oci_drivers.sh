#!/usr/bin/env bash
# podman, docker, containerd and buildah drive nodectl and a peer with the same commands; prints where the two differ.
#
#     bench/oci_drivers.sh target/release/nodectl [/usr/sbin/runc]
#
# Needs root and busybox-static; a tool that is not installed is skipped. All runs in namespaces of its own, on a memory
# file system: the machine's images, daemons and firewall are not touched. Ends with 1 if anything differs, or fails that
# should not.
set -u
if [ $$ != 1 ]; then
    ours=$(realpath -e "${1:?name the binary of nodectl}") && peer=$(realpath -e "${2:-$(command -v runc)}") || exit 2
    group=nodectl-drivers-$$
    trap 'find /sys/fs/cgroup -depth -type d \( -name $group -o -path "*/$group/*" \) -delete' EXIT
    unshare --mount --net --pid --fork --kill-child --mount-proc bash "$0" "$ours" "$peer" "/$group"
    exit
fi
group=$3
for place in /run /var/lib /dev/shm; do mount -t tmpfs -o mode=755 scratch $place || exit 2; done
mkdir -p /run/drivers/{image/{bin,etc,tmp},volume,etc,etc-work} && cd /run/drivers || exit 2
# dockerd keeps a key there.
mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=etc-work scratch /etc || exit 2
ip link set lo up
ln -s "$1" nodectl-oci && ln -s "$2" peer
cp /bin/busybox image/bin
for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "image/bin/$applet"; done
echo root:x:0:0::/:/bin/sh >image/etc/passwd
tar -C image -cf image.tar .

look='echo it-runs; id; tty; ls /dev | xargs; grep -E "^(Cap|NoNew|Seccomp:)" /proc/self/status | xargs
for it in /x /tmp/x /v/x /dev/null; do (: >$it) 2>&1; done; wc -c </proc/keys; grep -c " /proc/sys .*ro" /proc/mounts; exit 7'
limits='--ulimit nofile=1024:1024 --ulimit nproc=1000:1000'

# try NAME COMMAND…: one line, with its output and status. `quietly` is for output that is each runtime's own.
try() { echo "$1: $( (timeout 60 "${@:2}" 2>&1 </dev/null; echo "status $?") | tr '\r\n' '  ')"; }
quietly() { timeout 60 "${@:2}" &>/dev/null </dev/null; echo "$1: status $?"; }

# What podman and docker have in common: TOOL RUN-FLAGS.
like_docker() {
    local run="$1 run $2 $limits --cgroup-parent $group --network none" flags
    for flags in "" -t --init --read-only "--user 1000:1000" "--cap-drop all" --privileged "--privileged -t" \
        "--device /dev/zero:/dev/a/b" "-v $PWD/volume:/v" "-v $PWD/volume:/v:ro" "-v named:/v" "--tmpfs /v" \
        "-v /sys:/sys:ro" "-v /proc:/v:ro" "--pid host --ipc host --uts host" "--security-opt no-new-privileges" \
        "--memory 32m --pids-limit 50 --cpus 0.5"; do
        try "run $flags" $run --rm $flags localhost/image sh -c "$look"
    done
    quietly "no program" $run --rm localhost/image missing
    quietly "not executable" $run --rm localhost/image /etc/passwd
    quietly "run -d" $run -d --name one localhost/image sh -c 'echo hello; exec sleep 600'
    for flags in "" -t "-u 1000" "-w /tmp"; do try "exec $flags" $1 exec $flags one sh -c "pwd; $look"; done
    try logs $1 logs one
    for flags in top pause unpause "update --cpu-shares 512" "restart -t 0" "stop -t 0" start kill "rm -f"; do
        quietly "$flags" $1 $flags one
    done
}

prepare_podman() { podman --storage-driver vfs --cgroup-manager cgroupfs import image.tar localhost/image; }
drive_podman() {
    like_docker "podman --storage-driver vfs --cgroup-manager cgroupfs --runtime $PWD/$1" \
        "--init-path=$(command -v catatonit || command -v tini-static)"
}

prepare_dockerd() {
    dockerd --storage-driver vfs --bridge none --iptables=false --exec-opt native.cgroupdriver=cgroupfs \
        --add-runtime "nodectl-oci=$PWD/nodectl-oci" --add-runtime "peer=$PWD/peer" &
    timeout 60 sh -c 'until docker import image.tar localhost/image; do sleep 1; done'
}
drive_dockerd() { like_docker docker "--runtime $1"; }

prepare_containerd() {
    printf 'version = 2\ndisabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >containerd.toml
    containerd --config containerd.toml &
    timeout 60 sh -c 'until ctr version; do sleep 1; done'
}
drive_containerd() {
    cp -a image "root-$1"
    local run="ctr run --runc-binary $PWD/$1 --cgroup $group/ctr --env PATH=/bin --rootfs" flags
    for flags in "" --read-only --seccomp --net-host; do
        try "run $flags" $run --rm $flags "$PWD/root-$1" one sh -c "$look"
    done
    quietly "run -d" $run -d "$PWD/root-$1" one sleep 600
    try exec ctr task exec --exec-id two one sh -c "$look"
    for flags in "task "{ps,pause,resume,"rm -f"} "container rm"; do quietly "$flags" ctr $flags one; done
}

prepare_buildah() { printf 'FROM scratch\nADD image.tar /\nRUN echo built >/built\n' >Containerfile; }
drive_buildah() {
    local tool="buildah --storage-driver vfs --cgroup-manager cgroupfs" flags
    quietly bud $tool bud --runtime "$PWD/$1" $limits --cgroup-parent "$group/buildah" --network none -t "by-$1" .
    quietly from $tool from $limits --cgroup-parent "$group/buildah" --pull-never --name "in-$1" "by-$1"
    for flags in "" "--user 1000" "-v $PWD/volume:/v"; do
        try "run $flags" $tool run --runtime "$PWD/$1" --network none $flags "in-$1" sh -c "cat /built; $look"
    done
}

status=0
for tool in podman containerd dockerd buildah; do
    command -v $tool >/dev/null || { echo "$tool: skipped, it is not installed"; continue; }
    prepare_$tool &>$tool.log || tail $tool.log
    for runtime in peer nodectl-oci; do drive_$tool $runtime >$runtime.said; done
    echo "$tool: $(grep -cxFf peer.said nodectl-oci.said) of $(wc -l <peer.said) commands alike"
    diff peer.said nodectl-oci.said || status=1
    # To fail alike shows nothing.
    grep -Ev '^(no program|not executable)|status 0 ?$|it-runs.*status 7' nodectl-oci.said && status=1
done
exit $status
