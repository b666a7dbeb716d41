# shellcheck shell=sh
# Functions of all maintainer scripts. debian/rules inserts this file, because postrm cannot rely on installed files.
#
# A package replaces the unchanged unit of an installation in /usr/local, and restarts the service if it is running. A
# unit that was changed, or is in /usr/local/lib/systemd/system, stays in use, and the installation prints how to
# proceed.
#
# A removal keeps configuration and data. A purge deletes these files:
#
# - holdfast-director: node.toml, the drop-ins that `holdfast setup` wrote, /var/lib/holdfast and the access logs.
# - holdfast-proxy: the proxy's key and its access logs. Its system user remains.
# - holdfast-backend: backend.toml.
# - holdfast-kubernetes: the kubeconfigs and options of all instances, which it also disables.
#
# A purge does not touch a `data-dir` in another place, BIRD's configuration, or the operator's own files in
# /etc/holdfast. It deletes nothing if the program is running, is also installed in /usr/local, or has a unit from
# outside the package.

systemd_runs() { [ -z "${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; }

# control ACTION UNIT...: a failure is reported, but does not leave the package half configured.
control() {
    systemd_runs || return 0
    systemctl --system daemon-reload >/dev/null || true
    deb-systemd-invoke "$@" >/dev/null || echo "warning: \`systemctl $*' failed; see \`journalctl -u $2'" >&2
}

# Prints a unit's settings, without the directory of its program and without the lines in which releases differ.
settings() {
    sed -E -e '/^(#|$|Description=|Documentation=|SupplementaryGroups=bird$|(Requires|Wants)=holdfast-rules.service$)/d' \
        -e '/^(RestartPreventExitStatus=3|FileDescriptorStoreMax=4|CapabilityBoundingSet=CAP_SETUID CAP_SETGID CAP_KILL)$/d' \
        -e '/^ExecStartPre=.* net.ipv4.tcp_tw_reuse=1$/d' \
        -e 's|^ExecStart=[^ ]*/|ExecStart=|' "$1" | sort
}

# adopt UNIT: renames a unit that was installed in /etc without a package, because it would override the package's
# unit. Fails if there is no such unit, or if a setting was added, changed or removed in it.
adopt() {
    old=${DPKG_ROOT:-}/etc/systemd/system/$1 new=${DPKG_ROOT:-}/lib/systemd/system/$1
    if [ -f "${DPKG_ROOT:-}/usr/local/lib/systemd/system/$1" ]; then
        echo "warning: /usr/local/lib/systemd/system/$1 overrides the package's unit. Delete the file, and run" \
            "\`systemctl reenable $1' and \`systemctl restart $1'." >&2
        return 1
    fi
    [ -f "$old" ] && [ ! -L "$old" ] || return 1
    if [ "$(settings "$old")" != "$(settings "$new")" ]; then
        echo "warning: $old has local changes, and overrides the package's unit. Move the changes to a drop-in" \
            "(\`systemctl edit $1'), delete the file, and run \`systemctl reenable $1' and \`systemctl restart $1'." >&2
        return 1
    fi
    program=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' "$old")
    mv "$old" "$old.dpkg-old"
    wants=${DPKG_ROOT:-}/etc/systemd/system/multi-user.target.wants
    # A template unit has a link for each instance.
    for link in "$wants/$1" "$wants/${1%@.service}"@*.service; do
        [ ! -L "$link" ] || ln -sfn "/lib/systemd/system/$1" "$link"
    done
    echo "The package's unit has replaced $old, and does not use $program."
}

# erase DIRECTORY: deletes a state directory. If the directory is a mount point, it is left empty.
erase() {
    [ -d "${DPKG_ROOT:-}$1" ] || return 0
    find "${DPKG_ROOT:-}$1" -xdev -mindepth 1 -delete
    rmdir "${DPKG_ROOT:-}$1" 2>/dev/null || true
}

# Whether a UNIT outside the package starts a program that is not the package's.
installed_otherwise() {
    grep -hs '^ExecStart=' "${DPKG_ROOT:-}/etc/systemd/system/$1" "${DPKG_ROOT:-}/usr/local/lib/systemd/system/$1" |
        grep -qv '^ExecStart=/usr/sbin/'
}

# may_purge PROGRAM: fails with a warning if another installation of the program may use the same files.
may_purge() {
    # A process's name would not do: it has 15 characters at most, so the backend's postrm would find itself.
    if installed_otherwise "$1.service" || installed_otherwise "$1@.service" ||
        [ -e "${DPKG_ROOT:-}/usr/local/sbin/$1" ] || [ -e "${DPKG_ROOT:-}/usr/local/bin/$1" ] ||
        readlink "${DPKG_ROOT:-}"/proc/[0-9]*/exe | grep -qE "/$1( \(deleted\))?\$"; then
        echo "warning: $1 is running or is also installed without the package, so its configuration and data remain" >&2
        return 1
    fi
}
