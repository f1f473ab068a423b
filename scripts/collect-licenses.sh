#!/bin/sh
# Copies the licenses and notices of everything that is compiled into kvctrld into a directory: the Go modules, Go's
# standard library and the libraries of the web UI. It fails if one of them has no license file.
#
#   scripts/collect-licenses.sh DIR
set -eu
mkdir -p "$1"
dest=$(realpath "$1")
cd "$(dirname "$0")/.."

# copy_notices DIR NAME copies the licenses and notices in one directory, if it has any.
copy_notices() {
	find "$1/" -maxdepth 1 -type f ! -name '*.go' \
		\( -iname 'LICEN[CS]E*' -o -iname 'COPYING*' -o -iname 'NOTICE*' -o -iname 'PATENTS*' \) \
		-exec install -D -m 0644 -t "$dest/$2" {} +
}

# add_component DIR NAME VERSION copies a component's own license, and lists the component in the README.
add_component() {
	copy_notices "$1" "$2"
	if ! ls "$dest/$2" 2>/dev/null | grep -Eiq '^(licen[cs]e|copying)'; then
		echo "error: $2 is compiled into kvctrld, but has no license file in $1" >&2
		exit 1
	fi
	echo "$2${3:+ $3}" >>"$dest/README"
}

cat >"$dest/README" <<'TEXT'
kvctrld contains the components below, without modifications. The directory of
the same name has each one's license and notices. To get the source code of a
Go module, run "go mod download MODULE@VERSION".

libzmq and the C library are not part of kvctrld, which loads them from the
system. Their licenses come with the system's packages.

TEXT

add_component "$(go env GOROOT)" go "$(go env GOVERSION)"

packages=$(go list -deps -f '{{with .Module}}{{if not .Main}}{{.Path}}|{{.Version}}|{{.Dir}}|{{$.Dir}}{{end}}{{end}}' ./cmd/kvctrld)
echo "$packages" | cut -d '|' -f 1-3 | LC_ALL=C sort -t '|' -k 1,1 -u | while IFS='|' read -r module version root; do
	add_component "$root" "$module" "$version"
done

# A module can contain code from elsewhere, with another license in that code's directory or in one above it.
echo "$packages" | while IFS='|' read -r module _ root dir; do
	while [ "$dir" != "$root" ]; do
		copy_notices "$dir" "$module${dir#"$root"}"
		dir=${dir%/*}
	done
done

for library in httpapi/internal/webui/assets/third_party/*; do
	add_component "$library" "webui/${library##*/}" ""
done
