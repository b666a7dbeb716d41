# Publishes the files of `make release` for a tag, if the tests pass.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        targets: [test, test-upgrade, release]
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: release-X64
          path: dist
      - run: |
          version=${GITHUB_REF_NAME#v}
          grep -qxF "version = \"$version\"" Cargo.toml || { echo "error: Cargo.toml has another version than the tag" >&2; exit 1; }
          (cd dist && sha256sum --check SHA256SUMS)
          awk -v version="$version" '/^## / { found = $2 == version; next } found' CHANGELOG.md |
            sed -E "s|\]\(([^):]+)\)|]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/\1)|g" >notes.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --title "Holdfast $version" --notes-file notes.md
        env:
          GH_TOKEN: ${{ github.token }}
