#!/bin/sh
# vulncheck.sh GOVULNCHECK: looks for known vulnerabilities in what kvctrld calls. The list comes
# from the module proxy, as the source of Go's vulnerability database.
#
# Those in modules are mended in go.mod, and fail. Those in Go's own packages are mended by
# building with a newer Go, and are only told.
set -eu
cd "$(dirname "$0")/.."
list=$(go mod download -json golang.org/x/vulndb@latest | sed -n 's/^\t"Dir": "\(.*\)",*$/\1/p')
[ -d "$list/data/osv" ] || { echo "error: cannot download the Go vulnerability database" >&2; exit 1; }
code=0
found=$(go run "$1" -db "file://$list/data/osv" ./cmd/kvctrld 2>&1) || code=$?
case $found in
*"No vulnerabilities found"* | *"Your code is affected by "*) ;;
*)
	echo "$found" >&2
	exit "$code"
	;;
esac
if echo "$found" | grep -q '^  Module: '; then
	echo "$found" | cut -c-200 >&2
	exit 1
fi
newer=$(echo "$found" | sed -n 's/^ *Fixed in: .*@go//p' | sort -V | tail -n 1)
if [ -n "$newer" ]; then
	echo "no module has a known vulnerability, but $(go env GOVERSION) itself does: build releases with go$newer or newer"
	exit 0
fi
echo "no known vulnerabilities"
