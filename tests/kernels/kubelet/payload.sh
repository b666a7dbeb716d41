#!/usr/bin/env bash
# Packs the second disk of the runs with Kubernetes: the packages, the node's programs, $KUBECONFIG and two images.
#
#   payload.sh PACKAGES FILE PROGRAM     PROGRAM selects the image of Holdfast
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p disk/{packages,kernels,bin} image files/bin

cp "$1"/holdfast{,-director,-kubernetes}_*.deb disk/packages
cp -r "$here/../guest" disk/kernels
cp "$here/node.sh" "$KUBECONFIG" disk
apt-get -qq download {containerd,runc,containernetworking-plugins,busybox-static}/bookworm
for package in ./*.deb; do dpkg-deb --extract "$package" tree; done
cp tree/usr/{bin/{containerd,containerd-shim-runc-v2,ctr},sbin/runc,lib/cni/{ptp,host-local,loopback}} \
    "$(type -P kubelet)" "$(type -P kube-proxy)" disk/bin
"$here/../container-image.sh" "$1" "$3" disk/holdfast.tar

# BusyBox serves as the web server, and as the process that holds a pod's namespaces.
cp tree/bin/busybox files/bin
tar --create --file image/layer.tar --directory files bin
cat >image/config.json <<END
{"architecture": "amd64", "os": "linux", "config": {"Entrypoint": ["/bin/busybox", "sleep", "86400"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum image/layer.tar | cut -d' ' -f1)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["localhost/busybox:1"], "Layers": ["layer.tar"]}]' >image/manifest.json
tar --create --file disk/busybox.tar --directory image manifest.json config.json layer.tar
mkfs.ext4 -q -O ^has_journal -d disk "$2" 3G >/dev/null
