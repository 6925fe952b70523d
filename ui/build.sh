#!/usr/bin/env bash
# Builds the web UI from ui/src into pool_master/ui, from where the masters serve it. Requires Node.js 26.
#
# The build fails if the formatter, the linter or the type checker finds a fault.
#
# The output is committed, so that vmpool can be installed without npm. sources.sha256 records the
# checksums of its sources. tests/linters/test_web_ui_build.py repeats the build and compares the
# results.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"
export LC_ALL=C

readonly OUT=../pool_master/ui

command -v npm >/dev/null || {
    echo "ui/build.sh: npm was not found. Run: make page" >&2
    exit 1
}
# Download only the files in package-lock.json. Install scripts and npx could download other files
# without a hash check.
npm ci --ignore-scripts --prefer-offline --no-fund --no-audit --loglevel=error
node_modules/.bin/biome ci --error-on-warnings
node_modules/.bin/tsc
node check-lookups.js
rm -rf "$OUT"
node bundle.js "$OUT"
# Add preload links, so that the browser fetches the imports of main.js in parallel with main.js.
readonly SCRIPT='<script type="module"'
{
    sed "/$SCRIPT/,\$d" src/index.html
    grep -oE 'chunk-[^"]+' "$OUT/main.js" | sort -u | sed 's|.*|    <link rel="modulepreload" href="&">|'
    sed -n "/$SCRIPT/,\$p" src/index.html
} >"$OUT/index.html"
for package in $(npm ls --omit=dev --all --parseable | tail -n +2 | sort -u); do
    printf '%s\n\n' "${package##*node_modules/}"
    cat "$package"/LICENSE*
    echo
done >"$OUT/licenses.txt"
find src -type f -print0 | sort -z | xargs -0 sha256sum -- package-lock.json >"$OUT/sources.sha256"
