#!/usr/bin/env bash
# PID 1 of one host. cluster.py runs it in new namespaces, in the cluster's directory.
#
# usage: init.sh NAME ADDRESS [PROGRAMS [CONTROLLER=CGROUP ...]]
#
# PROGRAMS is a directory with another release of Slurm. The host gets a new child of each CGROUP, and sees no other.
#
# It prints its PID, and on a node waits for a line on stdin while eth0 is created. At EOF on stdin, it exits and the
# kernel kills the host's processes, so a cluster cannot outlive its test.
set -euo pipefail
name=$1 address=$2 programs=${3:-} cgroups=("${@:4}")
[[ $$ == 1 ]] || { echo "$0 must run in a new PID namespace" >&2; exit 2; }

# Until /proc is mounted again, it shows the PID in the parent namespace.
read -r pid _ </proc/self/stat
mount -t proc proc /proc
# Hide the machine's cgroups, service sockets and name servers.
mount -t tmpfs tmpfs /run
mkdir /run/cgroup
mount -t tmpfs tmpfs /run/cgroup
for entry in "${cgroups[@]}"; do
    cgroup=${entry#*=}/$name view=/run/cgroup/${entry%%=*}
    mkdir "$cgroup" "$view"
    echo $$ >"$cgroup/cgroup.procs"
    mount --bind "$cgroup" "$view"
done
mount -t sysfs -o ro sysfs /sys
mount --move /run/cgroup /sys/fs/cgroup
mount -t tmpfs tmpfs /dev/shm
mount --bind hosts /etc/hosts
mount --bind nsswitch.conf /etc/nsswitch.conf
if [[ $programs ]]; then
    # slurmd always runs /usr/sbin/slurmstepd, which the machine may not have.
    mount -t overlay -o "lowerdir=$programs:/usr/sbin" overlay /usr/sbin
fi
mkdir /run/slurm
mkdir -m 1777 /run/tmp
hostname "$name"
# A test can add mounts of its own.
[[ ! -e mounts.sh ]] || bash -e mounts.sh
ip link set lo up

if [[ $name == login ]]; then
    # Without a fixed MAC address, the bridge's would change when a node crashes.
    ip link add br0 address 02:00:00:00:00:fe up type bridge
    ip address add "$address/24" dev br0
    (umask 077 && head -c 128 /dev/urandom >/run/munge.key)
    munged --force --socket="$PWD/munge.socket" --key-file=/run/munge.key --pid-file=/run/munged.pid \
        --seed-file=/run/munged.seed --log-file=/run/munged.log
    slurmctld -D -c >&2 &
    echo "$pid"
else
    echo "$pid"
    read -r
    ip address add "$address/24" dev eth0
    ip link set eth0 up
    for index in {0..7}; do mknod "/run/gpu$index" c 1 3; done
    # The paths in /proc/PID/cgroup must match the mounts above.
    unshare --cgroup slurmd -D >&2 &
fi
# The shell reaps orphans while it waits for cat.
cat
exit
