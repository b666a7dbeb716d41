#!/usr/bin/env bash
# Builds the manual with mdBook, and replaces FOLDER with it. The table of contents follows docs/README.md.
#
# Usage: deploy/manual.sh FOLDER
set -euo pipefail
out=$(realpath -m "${1:?usage: deploy/manual.sh FOLDER}")
root=$(realpath "$(dirname "$0")/..")
mdbook=$("$root/deploy/tool.sh" mdbook)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The book has the layout of the repository, so that the pages' relative links work in both.
mkdir "$work/src"
cd "$root"
cp -r --parents --no-preserve=mode ./*.md docs deploy/{bird,grafana,grafana-panels.toml,helm,prometheus,systemd,sysusers} "$work/src"
cd "$work/src"
chapter() { echo "- [$(sed -n '1s/^# //p' "$1")]($1)"; }
{
    printf '%s\n' '[Holdfast](README.md)' '[Contents](docs/README.md)'
    grep -oP '^##+ .*|\]\(\K[^)#]+\.md' docs/README.md | awk '!seen[$0]++' | while read -r item; do
        case $item in
            '#'*) printf '\n# %s\n\n' "${item#* }" ;;
            *) chapter "$(realpath --relative-to=. "docs/$item")" ;;
        esac
    done
} >SUMMARY.md
cat >../book.toml <<END
book.title = "Holdfast"
build = { create-missing = false, use-default-preprocessors = false }
output.html = { no-section-label = true, smart-punctuation = false, fold.enable = true, print.enable = false, search.use-boolean-and = true }
END
MDBOOK_LOG=warn "$mdbook" build .. --dest-dir "$out"
rm "$out/.nojekyll"
echo "$out/index.html"
