#!/bin/sh
# Builds the Debian package, the archive and their checksums for this machine's architecture into dist/.
# The build is reproducible, given the same sources, Go version and libzmq.
#
#   scripts/release.sh VERSION COMMIT
set -eu
cd "$(dirname "$0")/.."

nfpm=github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.49.1
VERSION=${1#v}
ARCH=$(go env GOARCH)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || echo 0)
name=kvctrld_${VERSION}_linux_$ARCH
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
FILES=$dir/$name
mkdir -p dist "$FILES/completion"
rm -f dist/kvctrld_*_"$ARCH".* # an earlier build, which apt would be given, too

go build -trimpath -buildvcs=false -ldflags "-s -w -X main.version=$VERSION -X main.commit=$2" -o "$FILES/kvctrld" ./cmd/kvctrld
"$FILES/kvctrld" man "$FILES/man"
gzip -9n "$FILES"/man/*.1
for shell in bash zsh fish; do
	"$FILES/kvctrld" completion $shell >"$FILES/completion/kvctrld.$shell"
done
cp deploy/kvctrld.service deploy/kvctrld-agent.service deploy/debian/kvctrld.default "$FILES"
scripts/package-manual.sh "$FILES" "$2"
scripts/collect-licenses.sh "$FILES/licenses"
objdump -p "$FILES/kvctrld" | grep -q 'NEEDED.*libzmq' || {
	echo "error: libzmq was linked statically, so the release would lack its license; install the shared library" >&2
	exit 1
}
find "$FILES" -exec touch -d "@$SOURCE_DATE_EPOCH" {} + # nfpm keeps the times of the files in a tree.

# The oldest C library that has all that the binary calls.
LIBC=$(objdump -T "$FILES/kvctrld" | grep -o 'GLIBC_[0-9.]*' | sed 's/GLIBC_//' | sort -uV | tail -n 1)
export VERSION ARCH SOURCE_DATE_EPOCH FILES LIBC
GOFLAGS=-trimpath go run $nfpm package --config deploy/debian/nfpm.yaml --packager deb --target "dist/kvctrld_${VERSION}_$ARCH.deb"
tar -C "$dir" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" | gzip -9n >"dist/$name.tar.gz"
cd dist
sha256sum "kvctrld_${VERSION}_$ARCH.deb" "$name.tar.gz" | tee "$name.sha256"
