#!/usr/bin/env bash
# Builds the Debian packages from existing binaries, and replaces the Holdfast packages in FOLDER with them.
#
# Usage: deploy/deb.sh BINARIES FOLDER [PACKAGE...]
#
# The default is all packages. holdfast-dbg is always built, with the line tables of the selected programs.
# The packages' version is the programs' version number, followed by the time and the name of their commit, so that
# apt treats a later commit as an upgrade. DEB_SUFFIX is appended to it, for example `+local1`.
# HOLDFAST_KUBERNETES_BIN is the path of the Kubernetes controller, if it is not in BINARIES.
#
# `make deb HOLDFAST_BIN_DIR=FOLDER` packs existing binaries and compiles nothing. Each package has its programs' units
# and man pages, and completions for bash, zsh and fish. The tests install, upgrade and remove the packages on Debian
# 12.
set -euo pipefail
usage='usage: deploy/deb.sh BINARIES FOLDER [PACKAGE...]'
bin=$(realpath "${1:?$usage}")
out=$(realpath -m "${2:?$usage}")
root=$(realpath "$(dirname "$0")/..")
packages=("${@:3}")
[ $# -gt 2 ] || packages=(holdfast{,-director,-proxy,-backend,-kubernetes})
read -ra programs <<<"${packages[*]/holdfast-director/holdfastd holdfast-guard}"
declare -A paths
for program in "${programs[@]}"; do paths[$program]=$bin/$program; done
[ -z "${HOLDFAST_KUBERNETES_BIN:-}" ] || paths["holdfast-kubernetes"]=$(realpath -m "$HOLDFAST_KUBERNETES_BIN")
fail() { echo "error: $*" >&2; exit 1; }

build='' dirty=''
for program in "${programs[@]}"; do
    path=${paths[$program]}
    [ -x "$path" ] || fail "$path is missing; \`make build' builds it"
    line=$("$path" --version) || fail "$path does not report its version"
    # An uncommitted change marks only the programs that it affects.
    [[ $line != *-dirty\) ]] || dirty=-dirty line=${line%-dirty)}\)
    build=${build:-${line#* }}
    [ "${line#* }" = "$build" ] ||
        fail "the programs come from different builds (${programs[0]} $build, $line); run \`make build'"
done
[[ $build =~ ^([0-9.]+)\ \((.+)\)$ ]] || fail "\`holdfast $build' names no commit"
number=${BASH_REMATCH[1]} commit=${BASH_REMATCH[2]}$dirty
# A build with uncommitted changes, or from an archive, is dated by its files.
time=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct "$commit" -- 2>/dev/null ||
    stat -Lc %Y "${paths[@]}" | sort -n | tail -n 1)}
version=$number-$(date -u -d "@$time" +%Y%m%d%H%M%S).${commit//[^A-Za-z0-9]/.}${DEB_SUFFIX:-}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
mkdir -p "$work/holdfast/bin"
cd "$work/holdfast"
cp -r "$root"/{deploy,docs,README.md,CHANGELOG.md} .
mv deploy/debian .
awk -v RS= -v ORS='\n\n' -v wanted=" ${packages[*]} holdfast-dbg " 'NR == 1 || index(wanted, " " $2 " ")' \
    "$root/deploy/debian/control" >debian/control
[[ " ${packages[*]} " != *" holdfast "* ]] || "$root/deploy/manual.sh" html >/dev/null

for program in "${programs[@]}"; do
    # Debuggers and Rust's backtraces find the line tables by the program's build ID.
    id=$(LC_ALL=C readelf --notes "${paths[$program]}" | sed -n 's/.*Build ID: //p')
    [ -n "$id" ] || fail "$program has no build ID"
    mkdir -p "debug/.build-id/${id:0:2}"
    objcopy --only-keep-debug "${paths[$program]}" "debug/.build-id/${id:0:2}/${id:2}.debug"
    chmod 644 debug/.build-id/*/*
    strip --strip-debug --remove-section=.comment -o "bin/$program" "${paths[$program]}"
    "bin/$program" --write-manual "share/$program"
done
sed -i -e 's|^ExecStart=/usr/local/sbin/|ExecStart=/usr/sbin/|' -e '/^#.*Install to \/etc/d' \
    deploy/systemd/*.service deploy/systemd/bird.service.d/* deploy/sysusers/*
sed -i '/^Description=/a Documentation=man:holdfastd(8)' deploy/systemd/{holdfastd,holdfast-rules,holdfast-tie-breaker}.service
for unit in holdfast-proxy holdfast-backend holdfast-kubernetes@; do
    sed -i "/^Description=/a Documentation=man:${unit%@}(8)" "deploy/systemd/$unit.service"
done
cp deploy/sysusers/holdfast-proxy.conf debian/holdfast-proxy.sysusers
mv debian/lintian-overrides .
for package in "${packages[@]}"; do
    cat lintian-overrides >>"debian/$package.lintian-overrides"
done
"$root/deploy/notices.sh" >third-party-notices
cat >debian/changelog <<END
holdfast ($version) unstable; urgency=medium

  * Build of commit $commit. See the upstream changelog.

 -- $(sed -n 's/^Maintainer: //p' debian/control)  $(date -u -R -d "@$time")
END

dpkg-buildpackage --build=binary --no-sign --no-pre-clean --no-check-builddeps >"$work/log" 2>&1 ||
    { cat "$work/log" >&2; fail "the packages could not be built"; }
mkdir -p "$out"
rm -f "$out"/holdfast{,-director,-proxy,-backend,-kubernetes,-dbg}_*.deb
for package in "$work"/*.deb; do
    mv "$package" "$out"
    echo "$out/${package##*/}"
done
