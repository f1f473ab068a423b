#!/bin/sh
# Prints the version for a package built from this checkout. Each build sorts after all earlier ones in apt:
#   1.2.3                   at the tag v1.2.3
#   0.18.0-dev.DATE.COMMIT  before the next release is tagged (0.18.0~dev... in Debian)
#   1.2.3+DATE.COMMIT       after a tag that is not older than the next release
# DATE is the commit date, or the current time if there are uncommitted changes.
set -eu
cd "$(dirname "$0")/.."

next=0.18.0
commit=$(git rev-parse --short HEAD 2>/dev/null) || { echo "$next-dev"; exit; }
tag=$(git describe --tags --match 'v[0-9]*' --abbrev=0 2>/dev/null || true)
date=$(TZ=UTC git log -1 --date=format-local:%Y%m%d%H%M%S --format=%cd)
if [ -n "$(git status --porcelain --untracked-files=no)" ]; then
	date=$(date -u +%Y%m%d%H%M%S)
elif [ -n "$tag" ] && [ "$(git rev-parse "$tag^{commit}")" = "$(git rev-parse HEAD)" ]; then
	echo "${tag#v}"
	exit
fi
if [ -n "$tag" ] && [ "$(printf '%s\n' "v$next" "$tag" | sort -V | head -n 1)" = "v$next" ]; then
	echo "${tag#v}+$date.g$commit"
else
	echo "$next-dev.$date.g$commit"
fi
