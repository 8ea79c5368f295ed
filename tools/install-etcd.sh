#!/bin/sh
# Unpacks an etcd server to DIRECTORY/usr/bin/etcd. Needs no root, and changes nothing outside DIRECTORY.
#
#   tools/install-etcd.sh DIRECTORY             any version; does nothing if etcd is on the PATH
#   tools/install-etcd.sh --current DIRECTORY   a version without the bugs that docs/deploy/etcd.md lists
#
# The first choice is Debian's package: from the machine's own apt sources, or with --current from a newer suite on the same mirror.
# apt verifies it with the machine's keyrings, but keeps its lists in DIRECTORY. The second choice is conda-forge.
# If neither has an etcd, the script prints the reasons and exits with 1.
set -eu

least=3.4
# `own` stands for the machine's own sources.
suites=own
if [ "${1:-}" = --current ]; then
    shift
    least=3.5.30
    suites='trixie forky sid'
fi
directory=${1:?usage: tools/install-etcd.sh [--current] DIRECTORY}
case $directory in /*) ;; *) directory=$PWD/$directory ;; esac
private=$directory/download

is_recent() {
    [ -n "$1" ] && printf '%s\n' "$least" "$1" | sort -C -t. -k1,1n -k2,2n -k3,3n
}
is_unpacked() {
    found=$("$directory/usr/bin/etcd" --version 2>/dev/null | sed -n 's/^etcd Version: *//p')
    is_recent "$found"
}
reasons=
fail() {
    reasons="$reasons
  $1"
    return 1
}

# Prints the line for sources.list that selects a suite on the mirror of the machine's own release.
source_of() {
    release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    # With --no-release-info, apt needs no downloaded lists for this.
    # shellcheck disable=SC2016 # apt replaces these.
    mirror=$(apt-get indextargets -c "$private/apt.conf" --no-release-info --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' 'Created-By: Packages' |
        awk -v release="$release" '$2 == release && $3 == "main" { print $1; exit }')
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    [ -e "$keyring" ] && signed="[signed-by=$keyring] " || signed=
    [ -n "$mirror" ] && echo "deb $signed$mirror $1 main"
}

from_debian() {
    rm -rf "$private" "${directory:?}/usr"
    mkdir -p "$private/lists/partial" "$private/archives/partial" "$private/package" || return
    : >"$private/status"
    # The machine's hooks would write outside this directory.
    cat >"$private/apt.conf" <<END
#clear APT::Update::Pre-Invoke;
#clear APT::Update::Post-Invoke;
#clear APT::Update::Post-Invoke-Success;
#clear APT::Update::Post-Invoke-Stats;
Dir::State "$private";
Dir::State::lists "$private/lists";
Dir::State::status "$private/status";
Dir::Cache "$private";
Dir::Etc::preferences "-";
Dir::Etc::preferencesparts "-";
Acquire::Languages "none";
Acquire::http::Timeout "20";
Acquire::https::Timeout "20";
Acquire::Retries "1";
Acquire::IndexTargets::deb::Contents-deb::DefaultEnabled "false";
APT::Sandbox::User "$(id -un 2>/dev/null)";
END
    if [ "$1" != own ]; then
        source_of "$1" >"$private/sources.list" || fail "apt ($1): the machine's sources name no mirror of its release" || return
        printf 'Dir::Etc::sourcelist "%s";\nDir::Etc::sourceparts "-";\n' "$private/sources.list" >>"$private/apt.conf"
    fi
    # One unreadable source does not matter if another has the package.
    apt-get update -c "$private/apt.conf" -qq >"$private/log" 2>&1 || true
    offered=$(apt-cache show -c "$private/apt.conf" --no-all-versions etcd-server 2>/dev/null | sed -n 's/^Version: *//p' | head -n1)
    is_recent "$offered" || fail "apt ($1): $(grep -m1 '^[EW]:' "$private/log" || echo "it offers ${offered:-no etcd-server}")" || return
    (cd "$private" && apt-get download -c apt.conf -qq etcd-server && dpkg-deb -x etcd-server_*.deb package &&
        mv package/usr "$directory") >"$private/log" 2>&1 || fail "apt ($1): $(tail -n1 "$private/log")" || return
    is_unpacked || fail "apt ($1): etcd $offered does not run here: $("$directory/usr/bin/etcd" --version 2>&1 | head -n1)"
}

from_conda() {
    said=$(sh "$(dirname "$0")/install-conda.sh" "$directory/usr" "etcd>=$least" 2>&1) && is_unpacked ||
        fail "conda-forge: $(echo "$said" | tail -n1)"
}

from_anywhere() {
    if command -v apt-get >/dev/null 2>&1 && command -v dpkg-deb >/dev/null 2>&1; then
        for suite in $suites; do from_debian "$suite" && return; done
    else
        fail 'apt: not installed' || true
    fi
    from_conda
}

[ "$suites" = own ] && command -v etcd >/dev/null 2>&1 && exit 0
is_unpacked && exit 0

# The script replaces DIRECTORY/usr, so it must not be given a directory that holds anything else.
if [ -n "$(ls -A "$directory" 2>/dev/null)" ] && [ ! -e "$directory/.etcd" ]; then
    echo "error: $directory is not empty. Name a new directory." >&2
    exit 1
fi
mkdir -p "$directory" && : >"$directory/.etcd"
echo "unpacking etcd into $directory" >&2
if from_anywhere; then
    rm -rf "$private"
    echo "etcd $found is in $directory/usr/bin" >&2
    exit 0
fi
rm -rf "$private" "${directory:?}/usr"
echo "no etcd $least or newer can be downloaded:$reasons" >&2
exit 1
