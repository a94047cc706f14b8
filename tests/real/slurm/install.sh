#!/usr/bin/env bash
# Install Debian's Slurm packages for `make slurm`, without starting or enabling their services. Needs root.
set -euo pipefail
hash slurmctld slurmd sbatch munged 2>/dev/null && exit

# Package scripts start no service while this program exits with 101.
policy=/usr/sbin/policy-rc.d
if [[ ! -e $policy ]]; then
    trap 'rm "$policy"' EXIT
    printf '#!/bin/sh\nexit 101\n' >"$policy"
    chmod +x "$policy"
fi
status=0
"$policy" slurmd start || status=$?
if ((status != 101)); then
    echo "$policy would let Slurm's services start; install slurmctld, slurmd, slurm-client and munge yourself" >&2
    exit 1
fi

services=()
for name in slurmctld slurmd munge; do
    hash "$name" 2>/dev/null || services+=("$name")
done
apt-get -qq update
DEBIAN_FRONTEND=noninteractive apt-get -qq install --no-install-recommends slurm-client "${services[@]}" >/dev/null
for name in "${services[@]}"; do
    update-rc.d "$name" disable
done
