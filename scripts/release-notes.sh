#!/bin/sh
# Prints the changelog section of a release tag. Fails if the tag is not a valid version, or if the changelog has no
# finished section for it. A release candidate uses the section of its release, which may still be unreleased.
#
#   scripts/release-notes.sh TAG CHANGELOG BASE_URL
#
# BASE_URL is put in front of relative links.
set -eu
tag=$1 changelog=$2 base_url=$3

fail() {
	echo "error: $*" >&2
	exit 1
}

number='(0|[1-9][0-9]*)'
echo "$tag" | grep -Eqx "v$number\.$number\.$number(-rc\.$number)?" ||
	fail "the tag is $tag, want vMAJOR.MINOR.PATCH or vMAJOR.MINOR.PATCH-rc.N"
version=${tag#v}
release=${version%-rc.*}

heading=$(awk -v release="$release" '$1 == "##" && $2 == release' "$changelog")
[ -n "$heading" ] || fail "$changelog has no section for $release"
case $heading in
*unreleased*) [ "$version" != "$release" ] || fail "$changelog still lists $release as unreleased" ;;
esac

awk -v release="$release" '$1 == "##" { inside = $2 == release; next } inside' "$changelog" |
	sed -E "s|\]\(([^):]+)\)|]($base_url/\1)|g"
