#!/usr/bin/env bash
# Builds RPM packages with the files of the Debian packages in DEBS, and writes them to FOLDER.
#
# Usage: deploy/rpm/build.sh DEBS FOLDER
#
# If built on Debian 12, the packages need no newer library versions than RHEL 9 has.
set -euo pipefail
usage='usage: deploy/rpm/build.sh DEBS FOLDER'
debs=$(realpath "${1:?$usage}") out=$(realpath -m "${2:?$usage}") here=$(realpath "$(dirname "$0")")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

for package in holdfast{,-director,-proxy,-backend,-kubernetes}; do
    dpkg-deb --extract "$debs/$package"_*.deb "$package"
    (
        cd "$package"
        rm -rf etc/apt && rm -r usr/share/lintian usr/share/doc/*/changelog.Debian.gz
        mv usr/share/zsh/{vendor-completions,site-functions}
        [ ! -d lib ] || { cp -rl lib usr && rm -r lib; }
        find . -mindepth 1 ! -type d -printf '/%P\n' -o -path '*holdfast*' -printf '%%dir /%P\n'
    ) >"$package.files"
done
sed -i '1s|/usr/bin/env |/usr/bin/|' holdfast/usr/share/holdfast/helm/*/kubeconfig.sh
# Both kinds of package clean up with the same script.
for part in director proxy backend kubernetes; do
    sed '/^set -e$/d; /^#[!A-Z]/d' "$here/removal.sh" "$here/../debian/holdfast-$part.prerm" >"$part.preun"
done
{ sed '/^#/d' "$here/../debian/check-upgrade.sh"; echo check_upgrade; } >upgrade.pre

version=$(dpkg-deb --field "$debs"/holdfast_*.deb Version)
rpmbuild -bb --quiet --define "_topdir $work" --define "_builddir $work" --define "_rpmdir $out" --define "_dbpath $work/db" \
    --define '_rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' --define "number ${version%%-*}" \
    --define "commit ${version#*-}" --define "day $(LC_ALL=C date -u -r holdfast/usr/bin/holdfast '+%a %b %d %Y')" "$here/holdfast.spec"
