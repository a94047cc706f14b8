#!/usr/bin/env bash
# Run the tests from the sdist, in namespaces that imitate someone else's machine. Also fail if a test runs that
# machine's nvidia-smi or contacts a port that the tests do not use. Needs root, micromamba, iproute2 and nftables.
# FULL=1 adds the tests of `make test-portable`.
set -euo pipefail

if [ "${1:-}" != --inside ]; then
    cd "$(dirname "$0")/.."
    umask 022
    scratch=$(mktemp -d /var/tmp/stranger.XXXXXX)
    trap 'rm -rf "$scratch"' EXIT
    chmod 755 "$scratch"
    project="$scratch/Zoë's projects"
    mkdir "$project"
    .venv/bin/python -m hatchling build --target sdist --directory "$scratch" >/dev/null
    tar -xf "$scratch"/*.tar.gz --strip-components=1 -C "$project"
    micromamba create --quiet --yes --override-channels --channel=conda-forge --prefix="$scratch/python" python=3.13
    make --silent -C "$project" .venv/ready PYTHON="$scratch/python/bin/python"
    unshare --mount --uts --net --pid --fork --mount-proc --kill-child tools/stranger.sh --inside "$scratch" "$project"
    exit
fi

# The commands below must never change the real machine.
[ $$ = 1 ] || { echo "run $0 without arguments" >&2; exit 2; }
scratch=$2
project=$3
cd "$scratch"
temp="$scratch/a long temporary directory/such as those of CI runners/and of job schedulers"
mkdir -p bin dev home "$temp"
mount -t tmpfs none /tmp

# Another identity, and a host name that does not resolve.
cat /proc/sys/kernel/random/uuid >boot_id
mount --bind boot_id /proc/sys/kernel/random/boot_id
printf '127.0.0.1 localhost\n::1 localhost\n' >hosts
mount --bind hosts /etc/hosts
hostname Strangers-Workstation.machine-learning.research.example.org

# No IPv6, and a record of every connection to a port that is neither ephemeral nor from tests/support/ports.py.
echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6
ip link set lo up
nft -f - <<'END'
table inet stranger {
    set contacted { type inet_service; flags dynamic; }
    chain output {
        type filter hook output priority 0
        tcp flags == syn tcp dport != { 12000-28999, 32768-60999 } add @contacted { tcp dport }
    }
}
END
"$project/.venv/bin/python" -m http.server --directory home 29500 &>/dev/null &

# A GPU with an old driver, and only the most basic programs.
mount -t tmpfs none dev
cp -a /dev/{null,zero,full,random,urandom,tty,fd,stdin,stdout,stderr} dev
mkdir -m 1777 dev/{pts,shm}
mount -t devpts -o ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
touch dev/{nvidia0,nvidiactl}
mount --rbind dev /dev
mount -t tmpfs none /sys/module
mkdir /sys/module/nvidia
echo 535.183.01 >/sys/module/nvidia/version
printf '#!/bin/sh\necho "nvidia-smi $*" >>%s/home/gpu-queries\n' "$scratch" >bin/nvidia-smi
chmod +x bin/nvidia-smi
dpkg -L coreutils dash findutils grep make sed | grep -E '^(/usr)?/bin/.' | xargs ln -sft bin
mount --bind bin /usr/local/bin

chown -R 4242:4242 "$project" home "$temp"
cd "$project"
ulimit -n 1024
umask 077
environment=(env -i HOME="$scratch/home" TMPDIR="$temp" TZ=Asia/Kathmandu COLUMNS=60 PYTEST_ADDOPTS=-rsfE
    FLODL_TW_JOB=7 PET_NNODES=4 SLURM_JOB_ID=7 CUDA_VISIBLE_DEVICES=0 http_proxy=http://127.0.0.1:3128)
targets=(test)
if [ "${FULL:-}" = 1 ]; then targets+=(test-portable); fi
setpriv --reuid 4242 --regid 4242 --clear-groups "${environment[@]}" PATH=/usr/local/bin \
    make --keep-going "${targets[@]}"

# Repeat the tests that check for a privilege or a program, with all programs and as root with Docker's capabilities.
docker=$(printf ,+%s audit_write chown dac_override fowner fsetid kill mknod net_bind_service net_raw setfcap setgid \
    setpcap setuid sys_chroot)
checks='can_run|can_change_user|require_other_user|gete?uid|shutil.which|WrapperTestCase'
grep -rlE --include='test_*.py' "$checks" tests/{unit,loopback} |
    xargs setpriv --inh-caps -all --bounding-set "-all$docker" "${environment[@]}" PATH=/usr/bin:/bin \
        .venv/bin/python -m pytest --dist loadscope -n 4

if nft list set inet stranger contacted | grep elements; then
    echo "a test contacted these ports without opening them; use free_port()" >&2
    exit 1
fi
if grep -s . "$scratch/home/gpu-queries"; then
    echo "a test ran the machine's nvidia-smi; pass its PATH through hide_gpus()" >&2
    exit 1
fi
