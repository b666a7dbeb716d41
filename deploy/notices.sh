#!/usr/bin/env bash
# Prints the copyright notices and licences of the crates in Cargo.lock, and of the C libraries that they bundle. Each
# distinct text is printed once, after the files that contain it.
set -euo pipefail
cd "$(dirname "$0")/.."
host=$("${CARGO:-cargo}" -vV | sed -n 's/^host: //p')
metadata=$("${CARGO:-cargo}" metadata --locked --format-version 1 --filter-platform "$host")
mapfile -t crates < <(grep -o '"manifest_path":"[^"]*"' <<<"$metadata" | cut -d'"' -f4 | grep -vF "$(pwd -P)/" |
    sed 's|/Cargo.toml$||' | sort)
[ ${#crates[@]} -gt 0 ] || { echo "error: cargo metadata lists no dependencies" >&2; exit 1; }

echo "Holdfast's programs contain code from these components. Some are used only to build or to test Holdfast."
echo
for crate in "${crates[@]}"; do
    echo "${crate##*/}: $(sed -n '/^license = /{s/^license = "\(.*\)".*/\1/p;q}' "$crate/Cargo.toml")"
done

registry=$(dirname "${crates[0]}")
find "${crates[@]}" -maxdepth 4 -type f \( -iname 'licen[cs]e*' -o -iname 'copying*' -o -iname 'notice*' \) \
    ! -name '*.rs' -exec sha256sum {} + | sort | {
    last=
    while read -r sum file; do
        if [ "$sum" != "${last_sum:-}" ]; then
            [ -z "$last" ] || { echo; cat "$last"; }
            printf '\n%s\n' ================================================================================
        fi
        echo "${file#"$registry"/}"
        last=$file last_sum=$sum
    done
    echo
    cat "$last"
}
