#!/bin/bash
# Entrypoint of buildpack images: loads the app's environment, then executes the arguments.
nodectl_command=("$@")
set --
export DYNO=${DYNO:-${NODECTL_INSTANCE#*/}}

# Buildpacks count workers by whole MiB, which leaves too few for limits of 256 MB and 512 MB. 536 MB are 512 MiB.
if [[ -n $NODECTL_WORKERS_FOR && -z $WEB_CONCURRENCY ]]; then
    nodectl_bytes=$(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null)
    # The kernel rounds the limit down to whole pages.
    nodectl_mb=$(((${nodectl_bytes/max/0} + 999999) / 1000000))
    if ((nodectl_mb >= 256 && nodectl_mb <= 536)); then
        if [[ $NODECTL_WORKERS_FOR == gunicorn ]]; then
            export WEB_CONCURRENCY=2
        elif [[ $(cat /app/.user.ini /app/*/.user.ini 2>/dev/null) != *memory_limit* ]]; then
            export WEB_CONCURRENCY=$((nodectl_mb / 128))
        fi
    fi
fi

# The Python buildpack finds the memory limit only on cgroup v1. This is its formula, for cgroup v2.
nodectl_limit=/sys/fs/cgroup/memory.max
nodectl_script=/app/.profile.d/WEB_CONCURRENCY.sh
if [[ ! -v WEB_CONCURRENCY && -f $nodectl_limit && -f $nodectl_script ]] &&
    [[ $(<"$nodectl_limit") != max && $(<"$nodectl_script") == *'Python buildpack'* ]]; then
    nodectl_by_memory=$(($(<"$nodectl_limit") / (256 << 20)))
    nodectl_by_cpu=$(($(nproc || echo 1) * 2 + 1))
    WEB_CONCURRENCY=$((nodectl_by_memory < nodectl_by_cpu ? nodectl_by_memory : nodectl_by_cpu))
    ((WEB_CONCURRENCY > 0)) || WEB_CONCURRENCY=1
    export WEB_CONCURRENCY WEB_CONCURRENCY_SET_BY=heroku/python
fi

for nodectl_script in /etc/nodectl-profile.sh /app/.profile.d/*.sh /app/.profile; do
    # shellcheck source=/dev/null
    [[ -f $nodectl_script ]] && source "$nodectl_script"
done
exec "${nodectl_command[@]}"
