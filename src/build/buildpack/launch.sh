#!/bin/bash
# Entrypoint of buildpack images: loads the app's environment, then executes the arguments.
nodectl_command=("$@")
set --
export DYNO=${DYNO:-${NODECTL_INSTANCE#*/}}
for nodectl_script in /etc/nodectl-profile.sh /app/.profile.d/*.sh /app/.profile; do
    # shellcheck source=/dev/null
    [[ -f $nodectl_script ]] && source "$nodectl_script"
done
exec "${nodectl_command[@]}"
