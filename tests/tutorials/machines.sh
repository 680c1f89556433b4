#!/bin/bash
# `ssh`, `sudo` and `systemctl` for test_production.py, by the name of the link to this file.
# A machine is a folder in $MACHINES, with its own /etc and /var/lib. $UNITS has the package's units.
set -eu

key() { sed -n "s/^$1=-\?//p" "$UNITS/$unit.service"; }

case ${0##*/} in
ssh)
    cd "$MACHINES/$1"
    exec env -i PATH="$PATH" UNITS="$UNITS" unshare --map-root-user --mount sh -c \
        'mount -n --bind var/lib /var/lib && mount -n --bind etc /etc && exec sh -c "$0"' "${*:2}"
    ;;
sudo)
    if [ "$1" = -u ]; then id "$2" >/dev/null && shift 2; fi
    exec "$@"
    ;;
systemctl)
    unit=${!#}
    case $* in
    "restart prometheus") command="prometheus --config.file=/etc/prometheus/prometheus.yml" ;;
    "enable --now $unit")
        while read -r variable; do export "${variable?}"; done < <(key Environment && cat "$(key EnvironmentFile)" 2>/dev/null)
        mkdir -p "/var/lib/$(key StateDirectory)"
        command=$(key ExecStart)
        ;;
    "stop $unit") kill "$(<"$unit.pid")" && exec tail --pid "$(<"$unit.pid")" -s 0.1 -f /dev/null ;;
    *) echo "unknown command: systemctl $*" >&2 && exit 2 ;;
    esac
    sh -c "exec $command" </dev/null &>"$unit.log" &
    echo $! >"$unit.pid"
    ;;
esac
