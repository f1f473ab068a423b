#!/bin/sh
# Packages the Helm chart into dist/. The package installs the image IMAGE:VERSION by default.
#
#   scripts/release-chart.sh VERSION IMAGE
set -eu
cd "$(dirname "$0")/.."
version=${1#v} image=$2

command -v helm >/dev/null 2>&1 || {
	echo "error: helm is not in the PATH; see https://helm.sh/docs/intro/install/" >&2
	exit 1
}
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cp -R deploy/helm/kvctrl "$dir"
sed "/^image:/,/^[a-z]/s|^  repository:.*|  repository: $image|" deploy/helm/kvctrl/values.yaml >"$dir/kvctrl/values.yaml"
helm package "$dir/kvctrl" --version "$version" --app-version "$version" --destination "$dir"

package=$dir/kvctrl-$version.tgz
helm template "$package" --set networkPolicy.enabled=false | grep -qF "$image:$version" || {
	echo "error: the packaged chart does not use the image $image:$version" >&2
	exit 1
}
mkdir -p dist
rm -f dist/kvctrl-*.tgz
mv "$package" dist
