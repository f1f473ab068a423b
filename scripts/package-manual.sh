#!/bin/sh
# Copies the manual, and the deployment files that it refers to, into a directory. A link to any other file of the
# repository becomes a link to that file on GitHub, as of the given commit.
#
#   scripts/package-manual.sh DIR COMMIT
set -eu
dest=$(realpath "$1")
repository=https://github.com/kvctrl/kvctrl/blob/$2
cd "$(dirname "$0")/.."

# The files keep their paths from the repository, which the links, the help texts and kvctrld status use.
cp -r --parents README.md CHANGELOG.md SECURITY.md LICENSE docs deploy/haproxy*.cfg deploy/prometheus.yml \
	deploy/alerts.yml deploy/lmcache.service deploy/grafana/kvctrl.json deploy/kubernetes "$dest"

cd "$dest"
find . -name '*.md' | while read -r page; do
	dir=${page%/*}
	grep -o '\]([^):# ]\{1,\}[)#]' "$page" | sed 's/^](//; s/.$//' | sort -u | while read -r target; do
		[ ! -e "$dir/$target" ] || continue
		path=$(realpath -m --relative-to=. "$dir/$target")
		pattern=$(printf %s "$target" | sed 's/[.*[]/\\&/g')
		sed -i "s|]($pattern\([)#]\)|]($repository/$path\1|g" "$page"
	done
done
