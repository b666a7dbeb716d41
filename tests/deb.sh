#!/usr/bin/env bash
# Builds the Debian packages, and checks them without installing them. `make test-kernels` installs them in guests.
#
# Usage: tests/deb.sh BINARIES
#
# HOLDFAST_KUBERNETES_BIN is the path of the Kubernetes controller, if it is not in BINARIES.
set -euo pipefail
root=$(realpath "$(dirname "$0")/..")
. "$root/tests/skip.sh"
needs "the test of the packages" "debhelper, lintian, rpm and rpmlint" hash dh lintian rpmbuild rpmlint
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() { echo "error: $*" >&2; exit 1; }

# xz would need minutes for the large programs of the profile `lab`.
export DPKG_DEB_COMPRESSOR_TYPE=gzip DPKG_DEB_COMPRESSOR_LEVEL=1
"$root/deploy/deb.sh" "${1:?usage: tests/deb.sh BINARIES}" "$work" >/dev/null
selected=$("$root/deploy/deb.sh" "$1" "$work/selected" holdfast-backend | sed 's|.*/||; s/_.*//' | xargs)
[ "$selected" = "holdfast-backend holdfast-dbg" ] || fail "the selection of one package built $selected"
cd "$work"
lintian --allow-root --fail-on error,warning ./*.deb
dpkg-deb --extract holdfast-dbg_*.deb dbg

# Unpacks a package, and checks its programs and its other files.
check() { # PACKAGE "PROGRAM..." FILE...
    local package=$1 program file id
    dpkg-deb --extract "$package"_*.deb "$package"
    for program in $2; do
        "$package/usr/$program" --version | grep -qE "^${program#*/} [0-9.]+ \(.+\)$" || fail "$program names no commit"
        zgrep -q '^\.SH OPTIONS' "$package/usr/share/man"/man?/"${program#*/}".?.gz || fail "$program has no man page"
        id=$(LC_ALL=C readelf --notes "$package/usr/$program" | sed -n 's/.*Build ID: //p')
        readelf --sections "dbg/usr/lib/debug/.build-id/${id:0:2}/${id:2}.debug" 2>/dev/null | grep -F .debug_line >/dev/null ||
            fail "holdfast-dbg lacks the line tables of $program"
    done
    for file in "usr/share/doc/$package"/{copyright,changelog.gz,third-party-notices.gz} "${@:3}"; do
        [ -s "$package/$file" ] || fail "$package lacks /$file"
    done
    while read -r program; do
        [ -x "$package$program" ] || fail "a unit of $package starts $program, which is not in the package"
    done < <(grep -rhsoP '^ExecStart=\K\S+' "$package/lib/systemd/system")
}

units=lib/systemd/system completions=usr/share/bash-completion/completions
check holdfast bin/holdfast "$completions/holdfast" usr/share/zsh/vendor-completions/_holdfast \
    usr/share/fish/vendor_completions.d/holdfast.fish usr/share/man/man1/holdfast-node-drain.1.gz \
    usr/share/holdfast/{grafana/holdfast-cluster.json,prometheus/holdfast-rules.yml} \
    usr/share/doc/holdfast/{docs/how-to/install.md,html/docs/how-to/install.html}
check holdfast-director "sbin/holdfastd sbin/holdfast-guard" "$completions/holdfastd" \
    "$units"/{holdfastd.service,holdfast-rules.service,bird.service.d/priority.conf}
check holdfast-proxy sbin/holdfast-proxy "$units/holdfast-proxy.service" usr/lib/sysusers.d/holdfast-proxy.conf
check holdfast-backend sbin/holdfast-backend "$units/holdfast-backend.service"
check holdfast-kubernetes sbin/holdfast-kubernetes "$units/holdfast-kubernetes@.service"
diff -r "$root/deploy/helm" holdfast/usr/share/holdfast/helm || fail "the packaged Helm chart is incomplete"
[ -x holdfast/usr/share/holdfast/helm/holdfast-kubernetes/kubeconfig.sh ] || fail "kubeconfig.sh is not executable"
! dpkg-deb --field holdfast-director_*.deb Depends Recommends | grep bird || fail "a director on a LAN would get BIRD"

# RHEL 9 has glibc 2.34, and the libraries of GCC 11. Releases are built on Debian 12, which has glibc 2.36.
versions=$(objdump --private-headers holdfast*/usr/*bin/*)
! grep -E 'libstdc\+\+|GCC_(1[2-9]|[2-9][0-9])' <<<"$versions" || fail "a program needs these libraries of the build machine's GCC"
if dpkg --compare-versions "$(getconf GNU_LIBC_VERSION | cut -d' ' -f2)" le 2.36; then
    ! grep -E 'GLIBC_(2\.3[5-9]|ABI)' <<<"$versions" || fail "a program needs these versions of glibc, which RHEL 9 lacks"
else
    skipped "the comparison with the glibc of RHEL 9, which needs a build on Debian 12"
fi

"$root/tests/deb-functions.sh"

"$root/deploy/rpm/build.sh" . .
rpmlint --strict --config "$root/deploy/rpm/rpmlint.toml" ./*.rpm
for package in holdfast{,-director,-proxy,-backend,-kubernetes}; do
    diff <(find "$package" -type f -exec sha256sum {} + | grep -E '/(s?bin|systemd)/' | cut -c-64 | sort) \
        <(rpm --dbpath "$work/db" --query --dump --package "$package"-[0-9]*.rpm | awk '/\/(s?bin|systemd)\// && $5 ~ /^010/ { print $4 }' | sort) ||
        fail "the RPM package $package has other programs or units than the Debian package"
done

# The controller's command line and its maintainer scripts run here, in the unpacked package.
tree=$work/holdfast-kubernetes unit=holdfast-kubernetes@.service
command=$(sed -n 's/%i/k8s/g; s/^ExecStart=/./p' "$tree/$units/$unit")
output=$(cd "$tree" && SOCKET=absent.sock CREDENTIALS_DIRECTORY=absent OPTIONS='' timeout 60 sh -c "$command" 2>&1) || true
[[ $output == *absent/kubeconfig* ]] || fail "the unit's command does not read its kubeconfig: $output"

dpkg-deb --control holdfast-kubernetes_*.deb scripts
link=$tree/etc/systemd/system/multi-user.target.wants/holdfast-kubernetes@k8s.service
mkdir -p "${link%/*}"
cp "$root/deploy/systemd/$unit" "$tree/etc/systemd/system"
ln -s "/etc/systemd/system/$unit" "$link"
touch "$tree"/etc/holdfast-kubernetes/k8s.{kubeconfig,env}
DPKG_ROOT=$tree scripts/postrm purge 2>/dev/null
[ -e "$tree/etc/holdfast-kubernetes/k8s.kubeconfig" ] || fail "a purge deleted the kubeconfig of another installation"
DPKG_ROOT=$tree scripts/postinst configure >/dev/null
[ "$(readlink "$link")" = "/$units/$unit" ] || fail "an enabled controller does not use the package's unit"
DPKG_ROOT=$tree scripts/postrm purge
! find "$tree/etc" ! -type d | grep . || fail "a purge of the controller left these files"

# The director's package must replace each unit of an earlier installation, because that unit would override its own.
tree=$work/holdfast-director
dpkg-deb --control holdfast-director_*.deb director-scripts
for unit in "$tree/$units"/*.service; do
    install -D -t "$tree/etc/systemd/system" "$root/deploy/systemd/${unit##*/}"
done
DPKG_ROOT=$tree director-scripts/postinst configure >/dev/null
! find "$tree/etc" -type f -name '*.service' | grep . || fail "these units override those of the director's package"

# A downgrade is refused if the older release could not open the data.
install -D /dev/stdin "$tree/var/lib/holdfast/oldest-release" <<<0.6.0
DPKG_ROOT=$tree director-scripts/prerm upgrade 0.6.0-1 || fail "a downgrade before the format's switch was refused"
echo 0.7.0 >"$tree/var/lib/holdfast/oldest-release"
DPKG_ROOT=$tree director-scripts/prerm upgrade 0.10.0-1
output=$(DPKG_ROOT=$tree director-scripts/prerm upgrade 0.6.0-1 2>&1) && fail "an impossible downgrade was not refused"
[[ $output == *"holdfast cluster backup"* ]] || fail "the refusal of a downgrade names no way out: $output"
ls "$work"/holdfast-director_*.deb | DPKG_ROOT=$tree "$tree/usr/share/holdfast/check-downgrade.sh" --apt
echo 99.0.0 >"$tree/var/lib/holdfast/oldest-release"
! ls "$work"/holdfast-director_*.deb | DPKG_ROOT=$tree "$tree/usr/share/holdfast/check-downgrade.sh" --apt 2>/dev/null ||
    fail "apt would install a release that cannot start"
