#!/usr/bin/env bash
# Unpack the Slurm of another Debian release into a directory, without changing the machine's packages.
#
# usage: unpack.sh SUITE DIRECTORY
#
# DIRECTORY is an absolute path, and is replaced. Afterward, DIRECTORY/bin has the programs, and DIRECTORY/plugins is
# Slurm's PluginDir.
set -euo pipefail
suite=$1 target=$2
[[ $(cat "$target/complete" 2>/dev/null) != "$suite" ]] || exit 0
if ! hash apt-get dpkg-deb 2>/dev/null; then
    echo "apt-get or dpkg-deb is missing, so the Slurm of Debian $suite cannot be unpacked; run this on Debian" >&2
    exit 1
fi

rm -rf "$target"
mkdir -p "$target"/{bin,apt/{lists,archives}/partial}
cd "$target"

# With its own list of installed packages, which is empty, apt downloads every library, including the C library.
keyring=/usr/share/keyrings/debian-archive-keyring.gpg
echo "deb [signed-by=$keyring] http://deb.debian.org/debian $suite main" >apt/sources.list
touch apt/status
cat >apt/apt.conf <<END
Dir::Etc::SourceList "$target/apt/sources.list";
Dir::Etc::SourceParts "-";
Dir::State "$target/apt";
Dir::State::Status "$target/apt/status";
Dir::Cache "$target/apt";
APT::Sandbox::User "root";
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
END
apt-get -qq --config-file apt/apt.conf update --error-on=any
apt-get -qq --config-file apt/apt.conf install --download-only --no-install-recommends \
    slurmctld slurmd slurm-client munge patchelf
for package in apt/archives/*.deb; do
    dpkg-deb --extract "$package" files
done

# These programs need a newer C library than the machine may have, and so its loader too.
libraries=$(echo "$target"/files/usr/lib/*-linux-gnu)
loader=$(echo "$libraries"/ld-linux-*.so.?)
for package in apt/archives/{slurmctld,slurmd,slurm-client,munge}_*.deb; do
    for path in $(dpkg-deb --fsys-tarfile "$package" | tar --list | grep -E '^\./usr/s?bin/.'); do
        program=$target/files/$path
        [[ ! -L $program && $(head -c 4 "$program") == $'\x7fELF' ]] || continue
        "$loader" --library-path "$libraries" files/usr/bin/patchelf --set-interpreter "$loader" \
            --force-rpath --set-rpath "$libraries:$libraries/slurm-wlm" "$program"
        # Debian adds a suffix to the daemons' names.
        ln "$program" "bin/$(basename "$program" -wlm)"
    done
done
ln -s "$libraries/slurm-wlm" plugins

rm -r apt
echo "$suite" >complete
