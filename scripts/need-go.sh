#!/bin/sh
# Makes sure that there is a Go, at least the one that go.mod names as its toolchain. It comes from
# the module proxy, checked like any module, and bin/go leads to it: the Makefile looks there first.
# Any Go can fetch it, however old; on Debian and Ubuntu one is installed for that.
#
# With GOTOOLCHAIN=local, or without the proxy, an older one will do that go.mod still allows.
set -eu
cd "$(dirname "$0")/.."

allowed=$(sed -n 's/^go //p' go.mod)
wanted=$(sed -n 's/^toolchain go//p' go.mod)

# newer VERSION: whether the Go that is here is that one or a newer one.
newer() {
	here=$(GOTOOLCHAIN=local go version 2>/dev/null | sed -n 's/^go version go\([0-9.]*\).*/\1/p')
	[ -n "$here" ] && [ "$(printf '%s\n' "$1" "$here" | sort -V | head -n 1)" = "$1" ]
}
newer "$wanted" && exit 0
[ "${GOTOOLCHAIN:-}" != local ] || ! newer "$allowed" || exit 0

# fetch: what Go 1.21 and newer do by themselves, unless a distribution has turned it off.
fetch() {
	echo "fetching Go $wanted from the module proxy"
	result=$(cd / && export GOTOOLCHAIN=local GOFLAGS= && go mod download -json \
		"golang.org/toolchain@v0.0.1-go$wanted.$(go env GOOS)-$(go env GOARCH)")
	field() { printf '%s\n' "$result" | sed -n "s/^[[:space:]]*\"$1\": \"\(.*\)\",*\$/\1/p"; }
	root=$(field Dir)
	if [ -z "$root" ]; then
		field Error | sed 's/\\"/"/g' >&2
		echo "The download failed. Behind a firewall, set HTTPS_PROXY or GOPROXY." >&2
		return 1
	fi
	chmod +x "$root"/bin/* "$root"/pkg/tool/*/* # the proxy's archives know no permissions
	mkdir -p bin
	ln -sf "$root/bin/go" "$root/bin/gofmt" bin/
}
command -v go >/dev/null 2>&1 || scripts/apt-install.sh "kvctrl" golang-go || [ $? = 3 ]
if command -v go >/dev/null 2>&1 && fetch; then exit 0; fi
if newer "$allowed"; then
	echo "warning: cannot download Go $wanted; building with Go $here" >&2
	exit 0
fi
cat >&2 <<TEXT
kvctrl needs Go $allowed or newer, and the automatic installation failed. Found: $(command -v go || echo none)${here:+, Go $here}.
Install it from https://go.dev/dl, check that go is in your PATH, and try again.
TEXT
exit 1
