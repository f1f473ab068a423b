#!/bin/sh
# Builds the wheel of the Python client into dist/, with the version of the kvctrld release.
#
#   scripts/release-wheel.sh VERSION
set -eu
cd "$(dirname "$0")/.."

# Convert the version to PEP 440: 1.2.3-rc.1 to 1.2.3rc1, 1.2.3-dev to 1.2.3.dev0, and 1.2.3-dev.DATE.gCOMMIT to
# 1.2.3.devDATE+gCOMMIT.
version=$(echo "${1#v}" | sed -E 's/-rc\.?/rc/; s/-dev$/.dev0/; s/-dev\.([0-9]+)\./.dev\1+/')

scripts/need-python-tools.sh
source_copy=$(mktemp -d)
trap 'rm -rf "$source_copy"' EXIT
(cd clients/python && cp -R LICENSE README.md pyproject.toml src "$source_copy")
sed "s/^__version__ = .*/__version__ = \"$version\"/" clients/python/src/kvctrl/__init__.py >"$source_copy/src/kvctrl/__init__.py"

mkdir -p dist
rm -f dist/kvctrl-*.whl
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 0) \
	.interop/lint/bin/python -m flit_core.wheel --outdir "$PWD/dist" "$source_copy"
