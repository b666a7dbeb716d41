#!/usr/bin/env bash
# Provides the programs that the Kubernetes tests run, and prints the folder to put first on PATH.
# If PATH lacks one of them, micromamba installs all of them from conda-forge into TARGET_DIR/tools.
# Exits with 3 if the programs cannot be had.
set -euo pipefail
[ $# = 1 ] || { echo "usage: $0 TARGET_DIR" >&2; exit 2; }

PROGRAMS=(etcd kube-apiserver kube-controller-manager kube-scheduler kube-proxy kubelet kubectl helm)
VERSION=1.34
PACKAGES=(etcd kubernetes-{server,node,client}="$VERSION" kubernetes-helm)
tools=$(realpath -m "$1")/tools

# The folder holds only links to the programs, so that it hides no other program on PATH.
link_programs() {
    local folder=$tools/kubernetes-bin program path
    mkdir -p "$folder"
    for program in "${PROGRAMS[@]}"; do
        path=$(PATH=$1 type -P "$program")
        ln -sfn "$(realpath "$path")" "$folder/$program"
    done
    echo "$folder"
}

unavailable() {
    echo "error: the Kubernetes tests need ${missing[*]} on PATH, and $1" >&2
    exit 3
}

missing=()
for program in "${PROGRAMS[@]}"; do
    type -P "$program" >/dev/null || missing+=("$program")
done
if [ ${#missing[@]} = 0 ]; then
    link_programs "$PATH"
    exit
fi

prefix=$tools/kubernetes-$VERSION
if [ ! -e "$prefix/complete" ]; then
    type -P micromamba >/dev/null || unavailable "micromamba, which could install them, is missing too"
    cache=$tools/micromamba
    trap 'rm -rf "$cache"' EXIT
    rm -rf "$prefix"
    CONDA_PKGS_DIRS=$cache/pkgs micromamba create --yes --quiet --root-prefix "$cache" --prefix "$prefix" \
        --override-channels --channel conda-forge "${PACKAGES[@]}" >&2 || unavailable "micromamba could not install them"
    touch "$prefix/complete"
fi
link_programs "$prefix/bin"
