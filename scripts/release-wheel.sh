#!/bin/sh
# Builds the wheels of the Python client and the engine plugin into dist/, with the version of the kvctrld release.
#
#   scripts/release-wheel.sh VERSION
set -eu
cd "$(dirname "$0")/.."

# Convert the version to PEP 440: 1.2.3-rc.1 to 1.2.3rc1, 1.2.3-dev to 1.2.3.dev0, and 1.2.3-dev.DATE.gCOMMIT to
# 1.2.3.devDATE+gCOMMIT.
version=$(echo "${1#v}" | sed -E 's/-rc\.?/rc/; s/-dev$/.dev0/; s/-dev\.([0-9]+)\./.dev\1+/')

scripts/venv.sh wheel flit_core==4.2.0 # Users build the wheels too, with the Python of their engines.
copies=$(mktemp -d)
trap 'rm -rf "$copies"' EXIT
mkdir -p dist

# build PROJECT PACKAGE
build() {
	mkdir "$copies/$2"
	(cd "$1" && cp -R LICENSE README.md pyproject.toml src "$copies/$2")
	sed "s/^__version__ = .*/__version__ = \"$version\"/" "$1/src/$2/__init__.py" >"$copies/$2/src/$2/__init__.py"
	rm -f dist/"$2"-*.whl
	SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 0) \
		.interop/wheel/bin/python -m flit_core.wheel --outdir "$PWD/dist" "$copies/$2"
}

build clients/python kvctrl
build clients/lmcache-plugin kvctrl_lmcache
