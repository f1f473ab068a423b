#!/bin/sh
# Asks a running replica, on both planes, for everything that its OpenAPI documents describe,
# and for what they exclude, and checks the answers against them. schemathesis makes up the
# requests: scripts/openapi has its settings.
#
# On a busy machine all of it takes longer, which is no fault.
#
# The replica runs in a network of its own, in which there is nothing else to connect to.
set -eu
cd "$(dirname "$0")/.."
if [ "${1-}" != alone ]; then
	scripts/venv.sh openapi schemathesis==4.32.5 hypothesis==6.179.0 jsonschema_rs==0.60.3
	unshare --user --map-root-user --net true || {
		echo "NOT TESTED: the OpenAPI check needs Linux with network namespaces" >&2
		exit 3
	}
	exec unshare --user --map-root-user --net "$0" alone
fi

PATH=$PATH:/usr/sbin:/sbin
ip link set lo up
dir=$(mktemp -d)
bin/kvctrld serve --host 127.0.0.1 --coordinator-port 9300 --data-dir "$dir/data" >"$dir/log" 2>&1 &
replica=$!
trap 'kill $replica; wait $replica || true; rm -rf "$dir"' EXIT

check() {
	.interop/openapi/bin/schemathesis --config-file scripts/openapi/schemathesis.toml run \
		--wait-for-schema 120 --request-timeout 60 --suppress-health-check too_slow "http://127.0.0.1:$1/openapi.json" >"$dir/$1" 2>&1
}
check 9000 &
other=$!
failed=0
check 9300 || failed=9300
wait $other || failed="9000 $failed"
for port in 9000 9300; do
	case $failed in
	*$port*) cat "$dir/$port" ;;
	*) sed -n '/SUMMARY/,$p' "$dir/$port" ;;
	esac
done
[ "$failed" = 0 ]
