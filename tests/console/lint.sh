#!/usr/bin/env bash
# Lints the web console's JavaScript with ESLint, and checks its JSDoc types with the TypeScript compiler. Both are
# installed into TARGET_DIR/tools.
#
# Usage: tests/console/lint.sh TARGET_DIR
set -euo pipefail
tools=$(realpath -m "${1:?usage: tests/console/lint.sh TARGET_DIR}")/tools/javascript
cd "$(dirname "$0")/../.."
. tests/skip.sh
needs "the lint of the JavaScript" "Node.js 26 or newer" node --eval 'process.exit(+(parseInt(process.versions.node) < 26))'
packages=(eslint@10.17.0 @eslint/js@10.0.1 typescript@7.1.2)

if [ "$(cat "$tools/installed" 2>/dev/null)" != "${packages[*]}" ]; then
    mkdir -p "$tools"
    npm install --prefix "$tools" --save-exact --ignore-scripts --no-audit --no-fund --loglevel error "${packages[@]}"
    echo "${packages[*]}" >"$tools/installed"
fi

assets=cli/src/console/assets
export NODE_PATH=$tools/node_modules PATH=$tools/node_modules/.bin:$PATH
eslint --config tests/console/eslint.config.cjs --max-warnings 0 $assets tests/console
tsc --allowJs --checkJs --noEmit --strict --noUncheckedIndexedAccess --skipLibCheck --target es2022 --module es2022 \
    --moduleResolution bundler --lib es2022,dom,dom.iterable --typeRoots "$tools/none" $assets/*.js
