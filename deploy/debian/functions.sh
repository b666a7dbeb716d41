# shellcheck shell=sh
# Functions of all maintainer scripts. debian/rules inserts this file, because postrm cannot rely on installed files.

systemd_runs() { [ -z "${DPKG_ROOT:-}" ] && [ -d /run/systemd/system ]; }

# control ACTION UNIT...: a failure is reported, but does not leave the package half configured.
control() {
    systemd_runs || return 0
    systemctl --system daemon-reload >/dev/null || true
    deb-systemd-invoke "$@" >/dev/null || echo "warning: \`systemctl $*' failed; see \`journalctl -u $2'" >&2
}

# Prints a unit's settings without the directory of its program, and without the settings that only older releases had.
settings() {
    sed -E -e '/^(#|$|Description=|SupplementaryGroups=bird$|Requires=holdfast-rules.service$)/d' \
        -e 's|^ExecStart=[^ ]*/|ExecStart=|' "$1" | tr ' ' '\n' | sed 's/^\(After\|Wants\)=//'
}

# adopt UNIT: renames a unit that was installed in /etc without a package, because it would override the package's
# unit. Fails if there is no such unit, or if it has a setting that would be lost.
adopt() {
    old=${DPKG_ROOT:-}/etc/systemd/system/$1 new=${DPKG_ROOT:-}/lib/systemd/system/$1
    [ -f "$old" ] && [ ! -L "$old" ] || return 1
    if settings "$old" | grep -qvxF -e "$(settings "$new")"; then
        echo "warning: $old has local changes, and overrides the package's unit. Move the changes to a drop-in" \
            "(\`systemctl edit $1'), delete the file, and run \`systemctl reenable $1' and \`systemctl restart $1'." >&2
        return 1
    fi
    program=$(sed -n 's/^ExecStart=\([^ ]*\).*/\1/p' "$old")
    mv "$old" "$old.dpkg-old"
    link=${DPKG_ROOT:-}/etc/systemd/system/multi-user.target.wants/$1
    [ ! -L "$link" ] || ln -sfn "/lib/systemd/system/$1" "$link"
    echo "The package's unit has replaced $old, and does not use $program."
}

# erase DIRECTORY: deletes a state directory. If the directory is a mount point, it is left empty.
erase() {
    [ -d "${DPKG_ROOT:-}$1" ] || return 0
    find "${DPKG_ROOT:-}$1" -xdev -mindepth 1 -delete
    rmdir "${DPKG_ROOT:-}$1" 2>/dev/null || true
}

# Whether a UNIT in /etc runs a program that is not the package's. That installation uses the same state directory.
installed_otherwise() { grep -s '^ExecStart=' "${DPKG_ROOT:-}/etc/systemd/system/$1" | grep -qv '^ExecStart=/usr/sbin/'; }
