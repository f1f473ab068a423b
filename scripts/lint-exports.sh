#!/bin/sh
# lint-exports.sh APIDIFF: checks the exported Go identifiers outside internal/ against the newest release.
# Every released identifier must still exist with the same type, unless testdata/released/changed.txt lists the
# difference as harmless. An identifier that the release lacks must be listed in testdata/released/added.txt.
set -eu
cd "$(dirname "$0")/.."
released=testdata/released/api.export
tmp=$(mktemp -d)
trap 'rm -rf "$tmp"' EXIT
apidiff() {
	go run "$APIDIFF" -m "$@" 2>"$tmp/log" || {
		cat "$tmp/log" >&2
		exit 1
	}
}
APIDIFF=$1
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
