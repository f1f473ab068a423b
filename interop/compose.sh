#!/bin/bash
# Tests docker-compose.yml with the README's commands, a killed leader, and a restart of all containers.
#
# It uses the Docker engine that responds here, and needs the ports that the Compose file publishes. Without an engine, it
# starts Debian's in the private namespaces of kube/cluster.sh. Those have no route out, so the images are built beforehand
# from bin/kvctrld, and neither "docker compose build" nor the Dockerfile's Go stage is tested.
set -euo pipefail
cd "$(dirname "$0")/.."
export COMPOSE_PROJECT_NAME=kvctrl-test PATH=$PATH:/usr/sbin:/sbin no_proxy=127.0.0.1
replicas=(kv-1 kv-2 kv-3)

say() { printf '\n== %s\n' "$*"; }
fail() { echo "FAILED: $*" >&2 && exit 1; }

cannot_install() { not_tested "$1 cannot be installed"; }

not_tested() {
	echo "NOT TESTED, COMPOSE: no Docker engine responds, and $1"
	[ "${INTEROP_OPTIONAL:-}" = 1 ] && exit 0
	exit 3
}

# Docker's package is only unpacked, because installing it would start an engine on this machine.
install_docker() {
	scripts/apt-install.sh "a private Docker engine" buildah containerd debootstrap iptables runc || cannot_install containerd
	[ -x "$TOOLS/bin/docker-compose" ] ||
		micromamba create --yes --quiet --prefix "$TOOLS" --channel conda-forge docker-compose=2 ||
		cannot_install "Compose, which needs micromamba,"
	if [ ! -x "$TOOLS/bin/dockerd" ]; then
		(cd "$STATE" && apt-get -o APT::Sandbox::User=root download -qq docker.io && dpkg -x docker.io_*.deb docker) || cannot_install "Debian's docker.io"
		install -D "$TOOLS/bin/docker-compose" "$TOOLS/config/cli-plugins/docker-compose"
		install "$STATE"/docker/usr/bin/docker "$STATE"/docker/usr/sbin/docker{-proxy,d} "$TOOLS/bin"
	fi
}

run_with_private_engine() {
	if [ "$(id -u)" != 0 ] || ! grep -q '^[0-9]*:cpu:' /proc/self/cgroup; then
		not_tested "a private one needs root, and cgroup v1 with one hierarchy for each controller"
	fi
	STATE=$(mktemp -d -t kvctrl-compose-XXXXXX)
	export STATE TOOLS=$PWD/.interop/docker-tools IMAGES=$PWD/.interop/kubernetes-images
	install_docker
	make build
	interop/kube/cluster.sh images bin/kvctrld kvctrld front
	interop/kube/cluster.sh docker interop/compose.sh --prebuilt || fail "the engine's logs are in $STATE/cluster"
	rm -rf --one-file-system "$STATE"
	echo "NOT TESTED, DOCKER COMPOSE BUILD: the private engine has no network, so the images were built from bin/kvctrld"
}

await() {
	local deadline=$((SECONDS + 120))
	until "$@" >/dev/null 2>&1; do
		[ $SECONDS -lt $deadline ] || { "$@" && return; } || fail "not within 120 s: $*"
		sleep 1
	done
}

kvctrld() { docker compose exec -T "$1" kvctrld "${@:2}"; }
holds() { kvctrld "$1" lookup --tokens "${@:3}" | grep "^$2 "; }
leader() { kvctrld front status --json | sed -n 's,.*"leader": *{[^}]*"url": *"http://\([^:"]*\):.*,\1,p'; }
has_other_leader() { leader | grep -v "$1"; }
is_healthy() { [ "$(docker inspect --format '{{.State.Health.Status}}' "$(docker compose ps -q "$1")")" = healthy ]; }

# readme_request PATH [replayed] runs the README's curl command for that path, and compares the response with the README's.
readme_request() {
	local block got want
	block=$(sed -n "\\,^\$ curl .*$1 ,,/^{/p" README.md)
	want=$(tail -n 1 <<<"$block")
	[ "${2:-}" != replayed ] || want=${want%?}',"replayed":true,"warnings":[…]}'
	got=$(sh -c "$(sed '$d; s/^\$ curl/curl -sS --max-time 60/' <<<"$block")")
	echo "POST $1: got $got, want $want"
	grep -qx "$(sed 's/[.[]/\\&/g; s/…/.*/g' <<<"$want")" <<<"$got"
}

# Checks a cluster that has just started. Reads may take a while to converge, but no write is repeated.
check_cluster() {
	await readme_request /lookup
	readme_request /lookup
	readme_request /clear "$@" || fail "the README's clear request"
	await holds kv-1 rack-1-0 0..1023
	await holds kv-2 rack-2-0 5000..6023
	await holds kv-3 rack-3-0 9000..10023
	await holds kv-1 mp-0 0..1023 --addr http://front:9300
	kvctrld kv-1 instances --addr http://front:9300
	kvctrld kv-1 status --strict
}

clean_up() {
	[ $? = 0 ] || docker compose logs --tail 20
	docker compose --progress quiet down --volumes
}

for path in /lookup /clear; do
	grep -q "^\$ curl .*$path " README.md || fail "README.md has no request for $path"
done
start=$(grep '^docker compose build' README.md)
if [ "${1:-}" = --prebuilt ]; then
	for name in kvctrld front; do docker load --quiet --input "$IMAGES/$name.tar"; done
	docker tag localhost/kvctrld:test kvctrld
	docker tag localhost/front:test kvctrl-front
	start=${start#*&& }
elif ! docker version >/dev/null 2>&1; then
	run_with_private_engine
	exit
fi
trap clean_up EXIT
trap 'exit 130' HUP INT TERM

say "$start"
sh -c "$start"
check_cluster

killed=$(leader)
say "kill the leader, $killed"
docker compose kill "${killed:?}"
for replica in "${replicas[@]}"; do
	[ "$replica" = "$killed" ] || holds "$replica" rack-1-0 0..1023
done
await has_other_leader "$killed"
kvctrld front pin rack-2-0 --tokens 5000..6023
docker compose start "$killed"
await is_healthy "$killed"
await holds "$killed" rack-2-0 5000..6023

say "stop the proxy: each replica still answers"
docker compose stop front
for replica in "${replicas[@]}"; do holds "$replica" rack-3-0 9000..10023; done
docker compose start front
await is_healthy front
await kvctrld front health rack-3-0
await kvctrld front status --strict

say "down and up: the cluster keeps its state, and reports no problem"
kvctrld front quota tenant-a 1GiB
docker compose down
docker compose up -d
check_cluster replayed # The cluster remembers the clear's event ID.
kvctrld front quota | grep tenant-a
say "all steps passed"
