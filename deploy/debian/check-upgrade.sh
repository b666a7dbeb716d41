# shellcheck shell=sh
# Fails if this machine's director could not serve after the upgrade, because its cluster could not be switched to a
# format that this release serves. The packages insert this file, because it runs before their files are unpacked.

refuse_upgrade() {
    echo "error: the director could not serve after this upgrade, because $1" >&2
    echo "$2 See \"Older clusters\" in docs/how-to/maintenance.md." >&2
    exit 1
}

check_upgrade() {
    root=${DPKG_ROOT:-}
    data=$(sed -n "s/^[[:space:]]*data-dir[[:space:]]*=[[:space:]]*[\"']\([^\"']*\).*/\1/p" \
        "$root/etc/holdfast/node.toml" 2>/dev/null || true)
    data=$root${data:-/var/lib/holdfast}
    # Only a member of a cluster has this file.
    [ -e "$data/last-cluster.json" ] || return 0
    # The file has a line such as `11 by holdfastd 0.6.0`. The first format has no file.
    format=1 writer=0
    [ ! -r "$data/format" ] || read -r format _ _ writer <"$data/format" || true
    [ "$format" -lt 11 ] 2>/dev/null || return 0

    if [ -e "$data/hold-format" ]; then
        refuse_upgrade "it has a hold on format $format." \
            "Run \`holdfast cluster release-format', or delete $data/hold-format if the daemon is stopped."
    fi
    if ! systemctl is-active --quiet holdfastd.service 2>/dev/null; then
        return 0
    fi
    if ! { echo 0.6.0; echo "$writer"; } | sort -C -V; then
        refuse_upgrade "its cluster runs a release before 0.6.0." \
            "Stop holdfastd on all directors, upgrade them, and start them again. To keep the connections, upgrade one release at a time instead."
    fi
    if holdfast status --output json 2>/dev/null | tr -d ' \n' | grep -q '"waits_for":\["'; then
        refuse_upgrade "another member keeps the cluster at format $format." \
            "\`holdfast status' names it. Release its hold, upgrade it to 0.6.0, start it or remove it."
    fi
}
