#!/usr/bin/env bash
# Builds the container image, unpacks it with umoci, and runs its program in a chroot as the image's user.
#
# Usage: tests/image.sh PROGRAM
set -euo pipefail
program=$(realpath "${1:?usage: tests/image.sh PROGRAM}")
root=$(realpath "$(dirname "$0")/..")
SUDO=${SUDO-$([ "$(id -u)" = 0 ] || echo sudo)}
PATH=$PATH:/usr/sbin:/sbin
. "$root/tests/skip.sh"
needs "the test of the container image" "umoci and jq" hash umoci jq
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
fail() { echo "error: $*" >&2; exit 1; }
cd "$work"

# The image's user must be able to read the files regardless of the builder's umask.
(umask 077 && "$root/deploy/image.sh" "$program" "an image.tar" >/dev/null)
mkdir layout
tar --extract --file "an image.tar" --directory layout
# umoci verifies the digests and the sizes. The chart's default tag must be the image's tag.
tag=$(sed -n 's/^appVersion: "\(.*\)"/\1/p' "$root/deploy/helm/holdfast-kubernetes/Chart.yaml")
(umask 022 && umoci raw unpack --rootless --image "layout:$tag" files)

blob() { jq --raw-output "$1"' | "blobs/" + sub(":"; "/")' "layout/$2"; }
manifest=$(blob '.manifests[0].digest' index.json)
config=$(blob .config.digest "$manifest")
[ "$(jq --raw-output '.[0] | [.Config, .Layers[], .RepoTags[]] | join(" ")' layout/manifest.json)" = \
    "$config $(blob '.layers[].digest' "$manifest") localhost/holdfast-kubernetes:$tag" ] ||
    fail "the manifest for Docker describes another image"

user=$(jq --raw-output .config.User "layout/$config")
[[ $user =~ ^[1-9][0-9]*:[1-9][0-9]*$ ]] || fail "the user \`$user' does not satisfy runAsNonRoot"
# shellcheck disable=SC2086 # no word or a command
needs "the run of the container image" root $SUDO chroot --userspec "$user" / true
line=$($SUDO chroot --userspec "$user" files "$(jq --raw-output '.config.Entrypoint[]' "layout/$config")" --version)
[ "$line" = "$("$program" --version)" ] || fail "the image's program reports \`$line'"
echo "ok: the image runs $line as user $user"
