#!/bin/sh
# lint-exports.sh APIDIFF: checks the exported Go identifiers outside internal/ against the newest release.
# Every released identifier must still exist with the same type, unless testdata/released/changed.txt lists the
# difference as harmless. An identifier that the release lacks must be listed in testdata/released/added.txt.
set -eu
cd "$(dirname "$0")/.."
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
apidiff() {
	go run "$APIDIFF" -m "$@" 2>"$tmp/log" || {
		cat "$tmp/log" >&2
		exit 1
	}
}
APIDIFF=$1

# The release's exports come from its source in Git's history. They are kept in bin/, for this version of apidiff.
commit=$(sed -n 's/^| \([0-9a-f]*\) | [0-9.]* | [0-9]* |$/\1/p' testdata/released/README.md | tail -n 1)
released=bin/api-$commit-${APIDIFF##*@}.export
if [ ! -e "$released" ]; then
	git archive -o "$tmp/source.tar" "$commit" -- . ':!testdata' || {
		echo "error: the Go API check needs release $commit from Git's history; in a shallow clone, run git fetch --unshallow" >&2
		exit 1
	}
	mkdir -p bin "$tmp/source"
	tar -xf "$tmp/source.tar" -C "$tmp/source"
	(cd "$tmp/source" && apidiff -w "$tmp/released" github.com/kvctrl/kvctrl)
	mv "$tmp/released" "$released"
fi

apidiff -w "$tmp/current" github.com/kvctrl/kvctrl
status=0
apidiff -incompatible "$released" "$tmp/current" >"$tmp/changes"
if grep -v -x -F -f testdata/released/changed.txt "$tmp/changes" >"$tmp/broken"; then
	echo "incompatible Go API changes since the last release:"
	cat "$tmp/broken"
	status=1
fi
apidiff "$released" "$tmp/current" >"$tmp/changes"
# apidiff also lists the packages that consist only of tests, which no one can import.
go list -f '{{if not (or .GoFiles .CgoFiles)}}- package {{.ImportPath}}: added{{end}}' ./... >"$tmp/tests"
if grep ': added$' "$tmp/changes" | grep -v -x -F -f testdata/released/added.txt -f "$tmp/tests" >"$tmp/new"; then
	echo "new exported Go identifiers; unexport them, move them below internal/, or list them in testdata/released/added.txt:"
	cat "$tmp/new"
	status=1
fi
exit $status
