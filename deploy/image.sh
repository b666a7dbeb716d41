#!/usr/bin/env bash
# Packs programs into a container image, with the shared libraries that they use on this machine. The archive is an OCI
# image layout, and also has the manifest that `docker load` reads.
#
# Usage: deploy/image.sh PROGRAM ARCHIVE.tar
#
# If PROGRAM is holdfast-kubernetes, the image localhost/holdfast-kubernetes:VERSION has only the controller. If it is
# holdfastd, the image localhost/holdfast:VERSION also has the programs beside it. HOLDFAST_KUBERNETES_BIN is the path of
# the controller, if it is elsewhere. HOLDFAST_NOTICES is a file with the output of deploy/notices.sh, for a caller that
# has no cargo, such as root. The same programs and libraries yield the same archive.
#
# No Docker daemon and no base image are needed. The controller's image has this machine's architecture and no shell,
# and runs as user 65532. The chart's default tag is the release's version.
set -euo pipefail
usage='usage: deploy/image.sh PROGRAM ARCHIVE.tar'
program=$(realpath -m "${1:?$usage}")
archive=$(realpath -m "${2:?$usage}")
root=$(realpath "$(dirname "$0")/..")
fail() { echo "error: $*" >&2; exit 1; }

[ -x "$program" ] || fail "$program is missing; \`make build' builds it"
[[ $("$program" --version) =~ ^(holdfastd|holdfast-kubernetes)\ ([0-9.]+)\ \((.+)\)$ ]] ||
    fail "$program is neither holdfastd nor holdfast-kubernetes"
entry=${BASH_REMATCH[1]} version=${BASH_REMATCH[2]} commit=${BASH_REMATCH[3]//[^A-Za-z0-9.+-]/.}
name=localhost/${entry%d}:$version
# The user is a number, because a kubelet cannot verify `runAsNonRoot` for a name.
user=65532:65532 others=() tools=() data=()
if [ "$entry" = holdfastd ]; then
    user=0:0 data=(/etc/ssl/certs/ca-certificates.crt)
    others=("${program%/*}"/holdfast{,-guard,-proxy} "$(realpath -m "${HOLDFAST_KUBERNETES_BIN:-${program%/*}/holdfast-kubernetes}")")
    # `holdfast doctor` runs the first two tools.
    for tool in ip ethtool bird birdc; do
        tools+=("$(PATH=$PATH:/usr/sbin:/sbin type -P "$tool")") || fail "$tool is not installed"
    done
fi
time=${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct "$commit" -- 2>/dev/null || stat -c %Y "$program")}
case $(uname -m) in
    x86_64) architecture=amd64 ;;
    aarch64) architecture=arm64 ;;
    *) fail "images can be built only on x86-64 and arm64" ;;
esac

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
cd "$work"
notices=files/usr/share/doc/${entry%d}
mkdir -p files/{etc,usr/bin} "$notices" layout/blobs/sha256

# Keep the symbols for backtraces and profiles.
strip --strip-debug -o "files/usr/bin/$entry" "$program"
for other in "${others[@]}" "${tools[@]}"; do
    strip --strip-debug -o "files/usr/bin/${other##*/}" "$other"
done
# The image has no cache of the dynamic linker, so the libraries must come from the default folders.
mapfile -t libraries < <(env -u LD_LIBRARY_PATH -u LD_PRELOAD ldd files/usr/bin/* | grep -oP '\s\K/\S+' | sort -u)
for file in "${libraries[@]}" "${data[@]}"; do
    install -D "$file" "files$file"
done
if [ "$entry" = holdfastd ]; then
    mkdir -p files/{dev,proc,sys,run,etc/holdfast,var/lib/holdfast}
    ln -s /var/lib/holdfast/node.toml files/etc/holdfast/node.toml
    printf '%s\n' root:x:0:0::/: holdfast-proxy:x:65532:65532::/: nobody:x:65534:65534::/: >files/etc/passwd
fi
echo 'hosts: files dns' >files/etc/nsswitch.conf
cp "$root/LICENSE" "$notices"
if [ -n "${HOLDFAST_NOTICES:-}" ]; then cat "$HOLDFAST_NOTICES"; else "$root/deploy/notices.sh"; fi >"$notices/third-party-notices"
packages=$(for file in "${libraries[@]}" "${tools[@]}"; do dpkg-query --search "*bin/${file##*/}" "*/lib*/${file##*/}" 2>/dev/null || true; done)
# shellcheck disable=SC2046 # names of packages
for file in $(printf '/usr/share/doc/%s/copyright\n' $(cut -d: -f1 <<<"$packages") ${data:+ca-certificates}) \
    /usr/share/common-licenses/{LGPL-2.1,GPL-2,GPL-3}; do
    [ ! -e "$file" ] || install -D -m 644 "$file" "files$file"
done

pack() { (cd "$1" && tar --create --sort=name --mtime="@$time" --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX -- *); }
digest() { sha256sum "$1" | cut -d' ' -f1; }
# store FILE TYPE: adds a blob to the layout, and prints the fields of its descriptor.
store() {
    local sum
    sum=$(digest "$1")
    ln "$1" "layout/blobs/sha256/$sum"
    echo "\"mediaType\": \"application/vnd.oci.image.$2\", \"digest\": \"sha256:$sum\", \"size\": $(stat -c %s "$1")"
}

pack files >layer
gzip --keep --no-name layer
cat >config <<END
{
  "created": "$(date -u -d "@$time" +%FT%TZ)",
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "User": "$user",
    "Entrypoint": ["/usr/bin/$entry"],
    "Labels": {"org.opencontainers.image.version": "$version", "org.opencontainers.image.revision": "$commit"}
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$(digest layer)"]},
  "history": [{"created": "$(date -u -d "@$time" +%FT%TZ)", "created_by": "deploy/image.sh"}]
}
END
cat >manifest <<END
{
  "schemaVersion": 2,
  "mediaType": "application/vnd.oci.image.manifest.v1+json",
  "config": {$(store config config.v1+json)},
  "layers": [{$(store layer.gz layer.v1.tar+gzip)}]
}
END
cat >layout/index.json <<END
{
  "schemaVersion": 2,
  "mediaType": "application/vnd.oci.image.index.v1+json",
  "manifests": [{
    $(store manifest manifest.v1+json),
    "platform": {"architecture": "$architecture", "os": "linux"},
    "annotations": {"io.containerd.image.name": "$name", "org.opencontainers.image.ref.name": "$version"}
  }]
}
END
cat >layout/manifest.json <<END
[{"Config": "blobs/sha256/$(digest config)", "RepoTags": ["$name"], "Layers": ["blobs/sha256/$(digest layer.gz)"]}]
END
echo '{"imageLayoutVersion": "1.0.0"}' >layout/oci-layout

pack layout >archive
install -D -T -m 644 archive "$archive"
echo "$archive"
