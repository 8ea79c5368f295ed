#!/bin/sh
# Makes a Debian package and a tar archive of built programs. Needs dpkg-deb and binutils, and no root.
#
#   deploy/package/build.sh PROGRAMS OUT [SITE]
#
# SITE is the directory that `make docs` builds. If it exists, the packages include it.
# PACKAGE_GZIP_LEVEL=1 compresses faster than the default of 9.
set -eu
umask 022

programs=${1:?the directory of metasrv, metactl and datanode}
out=${2:?where to put the packages}
site=${3:-}
level=${PACKAGE_GZIP_LEVEL:-9}
here=$(cd "$(dirname "$0")" && pwd)
top=$here/../..
for tool in dpkg-deb strip objdump; do
    command -v $tool >/dev/null || { echo "error: $tool is missing: install the packages dpkg and binutils" >&2; exit 1; }
done
version=$("$programs/metasrv" --version | cut -d' ' -f2)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
share=$root/usr/share

# A section of a man page for this command and for each one below it.
sections() (
    help=$(PATH=$root/usr/bin "$@" --help)
    printf '.SH "%s"\n' "$*"
    # Each line is a paragraph with a hanging indent, so that long ones wrap.
    printf '%s\n' "$help" | sed 's/\\/\\e/g; s/-/\\-/g; s/^$/.sp/; t next; :next; /^\.sp$/!s/^/.HP 12\n\\\&/'
    for below in $(printf '%s\n' "$help" | awk '/^[^ ]/ { list = /:$/ && !/^Example/ } list && /^  [a-z][a-z-]*  / && $1 != "help" { print $1 }'); do
        sections "$@" "$below"
    done
)

mkdir -p "$out" "$root/usr/bin" "$root/usr/lib/systemd/system" "$share/man/man1" "$share/doc/metasrv" \
    "$share/bash-completion/completions" "$share/zsh/vendor-completions" "$share/fish/vendor_completions.d"
for name in metasrv metactl datanode; do
    program=$root/usr/bin/$name
    strip -o "$program" "$programs/$name"
    "$program" completions bash >"$share/bash-completion/completions/$name"
    "$program" completions zsh >"$share/zsh/vendor-completions/_$name"
    "$program" completions fish >"$share/fish/vendor_completions.d/$name.fish"
    {
        printf '.TH %s 1 "" "metasrv %s"\n.ad l\n.nh\n.SH NAME\n%s \\- %s\n.PD 0\n' "$name" "$version" "$name" "$("$program" --help | sed -n 1p)"
        sections "$name" | sed 's/^\.SH/.sp\n.SH/'
        printf '.sp\n.SH "SEE ALSO"\n/usr/share/doc/metasrv/README.md\n'
    } | gzip -9n >"$share/man/man1/$name.1.gz"
done
for unit in metasrv datanode metasrv-etcd; do
    cat "$here/$unit.service" "$here/sandbox.conf" >"$root/usr/lib/systemd/system/$unit.service"
done
install -m 644 -t "$root/usr/lib/systemd/system" "$here"/metasrv-snapshot.* "$here"/datanode-sweep.*
install -D -m 644 -t "$root/etc/metasrv" "$here/metasrv.toml"
# This file gets the keys of a bucket. systemd reads it as root.
install -m 600 -t "$root/etc/metasrv" "$here/datanode.env"
cp -r "$top/README.md" "$top/CHANGELOG.md" "$top/docs" "$share/doc/metasrv"
[ ! -d "$site" ] || cp -r "$site" "$share/doc/metasrv/html"
cp "$top/LICENSE" "$share/doc/metasrv/copyright"

libc=$(objdump -T "$root"/usr/bin/* | sed -n 's/.*GLIBC_\([0-9.]*\).*/\1/p' | sort -V | tail -1)
dpkg --compare-versions "$libc" le 2.36 || echo "warning: these programs need glibc $libc: build on Debian 12 to run there" >&2

archive=metasrv-$version-linux-$(uname -m)
cp -r "$root/usr" "$work/$archive"
cp -r "$root/etc" "$work/$archive"
sed -i 's|/usr/bin/|/usr/local/bin/|; s|/etc/metasrv/|/usr/local/etc/metasrv/|' "$work/$archive"/lib/systemd/system/*
tar -C "$work" --owner=0 --group=0 --sort=name -I "gzip -$level" -cf "$out/$archive.tar.gz" "$archive"

install -D -m 755 -t "$root/DEBIAN" "$here/postinst" "$here/prerm"
(cd "$root" && find etc -type f -printf '/%p\n' >DEBIAN/conffiles && find usr -type f -exec md5sum {} + >DEBIAN/md5sums)
cat >"$root/DEBIAN/control" <<END
Package: metasrv
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEBFULLNAME:-The metasrv developers} <${DEBEMAIL:-metasrv@example.org}>
Installed-Size: $(du -sk "$root" | cut -f1)
Depends: libc6 (>= $libc), libgcc-s1, passwd
Recommends: ca-certificates
Suggests: etcd-server
Section: database
Priority: optional
Description: control plane for sharded storage systems
 Leases each shard to one storage node for writing, and moves shards when a
 node fails or is drained. Contains the server, metactl, and a reference node.
END
dpkg-deb --root-owner-group -Zgzip -z"$level" --build "$root" "$out" >/dev/null
ls "$out"/metasrv[-_]"$version"*
