#!/usr/bin/env bash
# Switch a node on or off. Run this script in the hub.
#
# usage: power.sh on|off NODE
set -euo pipefail
node=$2
cd /run/lab
source functions.sh

if [[ $1 == on ]]; then
    join_cgroups "$node"
    setsid unshare --net --mount --uts --ipc --cgroup --pid --kill-child --mount-proc bash node.sh "$node" \
        </dev/null &>>"log/$node" 3</proc/self/ns/net &
    echo $! >"$node.pid"
else
    # The link goes first, so that the dying processes cannot close their connections.
    ip link set "$node" arp off nomaster
    ip link delete "$node"
    kill -KILL "$(<"$node.pid")"
    is_off() { ! grep -qr --include=cgroup.procs . "$(head -n 1 cgroups)/$node"; }
    wait_for is_off
fi
