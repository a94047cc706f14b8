#!/usr/bin/env bash
# Keeps the cgroups of one cluster.
#
# usage: cgroups.sh DIRECTORY...
#
# It creates the directories, and prints a line. At EOF on stdin, it removes them with all that Slurm has created in
# them, so they cannot outlive their test.
set -euo pipefail
created=()

remove_cgroups() {
    local deadline=$((SECONDS + 120))
    for cgroup in "${created[@]}"; do
        # A cgroup is busy until its processes have exited, which those of a suspended job cannot do.
        until find "$cgroup" -depth -type d -delete 2>/dev/null; do
            ((SECONDS < deadline)) || { echo "cannot remove $cgroup" >&2; exit 1; }
            find "$cgroup" -name freezer.state -exec sh -c 'echo THAWED >"$0"' {} \; 2>/dev/null || true
            sleep 0.1
        done
    done
}
trap remove_cgroups EXIT

for cgroup; do
    mkdir "$cgroup"
    created+=("$cgroup")
done
echo
cat
