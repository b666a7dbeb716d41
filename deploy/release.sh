#!/usr/bin/env bash
# Writes all files of a release to FOLDER, which must not exist: packages, archive, image, SBOM and checksums.
#
# Usage: deploy/release.sh BINARIES FOLDER
#
# HOLDFAST_KUBERNETES_BIN is the path of the Kubernetes controller, if it is not in BINARIES.
#
# The SBOM lists all crates of Cargo.lock, including those of the tests. On GitHub, a tag vVERSION publishes these files
# for x86-64. The workflow that builds for arm64 has not run.
set -euo pipefail
usage='usage: deploy/release.sh BINARIES FOLDER'
bin=${1:?$usage} out=${2:?$usage} here=$(realpath "$(dirname "$0")")
syft=$("$here/tool.sh" syft)
read -r _ version _ < <("$bin/holdfast" --version)
mkdir "$out"

"$here/deb.sh" "$bin" "$out"
"$here/rpm/build.sh" "$out" "$out"
"$here/dist.sh" "$bin" "$out/holdfast-$version-$(uname -m).tar.gz"
"$here/image.sh" "$bin/holdfastd" "$out/holdfast-image-$version-$(uname -m).tar"
"$here/image.sh" "${HOLDFAST_KUBERNETES_BIN:-$bin/holdfast-kubernetes}" "$out/holdfast-kubernetes-$version-$(uname -m).tar"
(cd "$here/.." && SYFT_CHECK_FOR_APP_UPDATE=false SYFT_FILE_METADATA_SELECTION=none "$syft" scan --quiet file:Cargo.lock \
    --source-name holdfast --source-version "$version" --output cyclonedx-json) >"$out/holdfast-$version.cdx.json"
cd "$out"
sha256sum holdfast* >SHA256SUMS
