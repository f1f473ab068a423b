#!/bin/sh
# Usage: run.sh [NET]
#
# Implements `make run`: starts three replicas on NET.1 to NET.3 (default 127.0.0) with simulated engines
# and conversations, and runs until Ctrl-C. If the ports are in use, it picks other addresses. On exit,
# it stops every process that it started, and removes their data.
#
# With MP=1, it also starts the coordinator and simulated MP servers.
# With SCRIPTED=1, as in `make demo`, it runs a short failover demo, and then exits.
set -eu

kvctrld=${KVCTRLD:-bin/kvctrld}
dir=$(mktemp -d)
started=
follows_readme=

has_mp() { [ "${MP:-}" = 1 ]; }

# Configuration in the caller's environment is meant for a real cluster.
for name in $(env | sed -n 's/^\(KVCTRL_[A-Z_]*\)=.*/\1/p; s/^\(LMCACHE_CONTROLLER_[A-Z_]*\)=.*/\1/p'); do
	unset "$name"
done

# stop_all kills all started processes and removes their data. The data is disposable, so no graceful
# shutdown is needed.
stop_all() {
	# shellcheck disable=SC2086 # process ids
	[ -z "$started" ] || { kill -9 $started; wait $started; } 2>/dev/null || true
	started=
	rm -rf "$dir"/*
}
cleanup() {
	status=$?
	trap '' EXIT HUP INT TERM
	stop_all
	[ -z "$follows_readme" ] || rm -f bin/n1.pid bin/n2.pid bin/n3.pid
	rm -rf "$dir"
	exit "$status"
}
trap cleanup EXIT
trap 'exit 0' HUP INT TERM

# start NAME ARGUMENT... runs kvctrld in the background, with its output in NAME.log.
start() {
	log=$dir/$1.log
	shift
	"$kvctrld" "$@" >"$log" 2>&1 &
	started="$started $!"
}
all_running() {
	for pid in $started; do kill -0 "$pid" 2>/dev/null || return 1; done
}
fail() {
	echo "error: $1. The last lines of the logs are:" >&2
	tail -n 5 "$dir"/*.log >&2
	exit 1
}
missing_addresses() {
	cat >&2 <<-END
		error: the demo needs the loopback addresses $1.1 to $1.3, and this machine lacks some. On macOS, add them:
		  for n in 1 2 3; do sudo ifconfig lo0 alias $1.\$n; done
		Or use Docker Compose, as the README describes.
	END
	exit 1
}
# wait_for DESCRIPTION COMMAND... retries a command until it succeeds, for at least two minutes.
wait_for() {
	description=$1 tries=0
	shift
	until "$@" >/dev/null 2>&1; do
		all_running || fail "a process exited while waiting for $description"
		[ $((tries += 1)) -lt 600 ] || fail "timed out waiting for $description"
		sleep 0.2
	done
}

# start_replicas NET OFFSET starts the replicas on NET.1 to NET.3, with OFFSET added to all ports. It fails
# if the ports are in use, so that the replicas never join another cluster.
start_replicas() {
	rest=$((9000 + $2)) mp=$((9300 + $2)) pull=$((8300 + $2)) reply=$((8400 + $2)) beat=$((8082 + $2)) peer=$((9400 + $2))
	urls=http://$1.1:$rest,http://$1.2:$rest,http://$1.3:$rest
	mp_urls=http://$1.1:$mp,http://$1.2:$mp,http://$1.3:$mp
	for n in 1 2 3; do
		if "$kvctrld" alive "http://$1.$n:$rest/healthz" 2>/dev/null; then return 1; fi
	done
	echo "port: $rest" >"$dir/demo.yaml"
	if has_mp; then
		printf 'coordinator-port: %d\nl2-limit: 10GiB\n' "$mp"
	else
		echo 'coordinator-port: 0'
	fi >>"$dir/demo.yaml"
	for n in 1 2 3; do
		start "n$n" serve --config "$dir/demo.yaml" --node-id "n$n" --host "$1.$n" --peer-addr "$1.$n:$peer" \
			--monitor-ports "{\"pull\":$pull,\"reply\":$reply,\"heartbeat\":$beat}" --data-dir "$dir/n$n" \
			--join "$urls" --bootstrap-expect 3
		echo $! >"$dir/n$n.pid"
	done
	until "$kvctrld" status --addr "$urls" >/dev/null 2>&1; do
		if ! all_running; then
			if grep -q 'address already in use' "$dir"/*.log; then return 1; fi
			if grep -q 'assign requested address' "$dir"/*.log; then missing_addresses "$1"; fi
			fail "a replica exited"
		fi
		sleep 0.2
	done
}

echo "Starting three replicas"
net=${1:-127.0.0}
# Other ports come first, because other addresses exist only on Linux.
if ! start_replicas "$net" 0; then
	stop_all
	echo "The usual ports on $net.1 to $net.3 are in use; trying others"
	if ! start_replicas "$net" 10000; then
		stop_all
		net=127.$(($$ % 250 + 1)).$(($$ / 250 % 250 + 1))
		start_replicas "$net" 10000 || fail "no free ports found"
	fi
fi

# The failover demo kills the leader. Making n3 the leader keeps the web UI on n1 available.
n3_leads() {
	"$kvctrld" transfer n3 --addr "$urls" || true
	"$kvctrld" status --strict --addr "$urls" | grep -q '^n3  *leader '
}
wait_for "n3 to become the leader" n3_leads

echo "Starting a simulated fleet and its routers"
start engines simulate --plugin --prompt 0..1023 \
	--pull "$net.1:$pull,$net.2:$pull,$net.3:$pull" --reply "$net.1:$reply,$net.2:$reply,$net.3:$reply" \
	--routing cache-aware --lookup-url "$urls" --rate 5 --idle-engine lmcache_instance_1=1,2,3,4
if has_mp; then
	start servers simulate --plugin --prompt 0..1023 --coordinator "$mp_urls" \
		--routing cache-aware --lookup-url "$mp_urls"
fi

# Each replica detects the engines' hash settings from its own first hit, so look the prompt up on all three.
finds() { "$kvctrld" lookup --tokens "${3:-0..1023}" --addr "$1" | grep -q "^$2 "; }
for n in 1 2 3; do
	wait_for "the simulated engines" finds "http://$net.$n:$rest" sim-0
	wait_for "lmcache_instance_1" finds "http://$net.$n:$rest" lmcache_instance_1 1,2,3,4
done
measured() { "$kvctrld" status --addr "$mp_urls" | grep -q '^Served hit rate (.*%'; }
if has_mp; then
	for n in 1 2 3; do wait_for "the simulated MP servers" finds "http://$net.$n:$mp" mp-0; done
	wait_for "the first hit rate" measured
fi

commands="  export KVCTRL_ADDR=$urls
  $kvctrld lookup --tokens 0..1023
  kill -9 $(cat "$dir/n3.pid")
  $kvctrld move sim-0 sim-1 --tokens 0..1023
  $kvctrld status"
if [ "${SCRIPTED:-}" = 1 ]; then
	PS4='$ ' sh -exc "$commands"
	exit
fi

if [ "$rest" = 9000 ]; then
	follows_readme=1
	mkdir -p bin
	cp "$dir"/n?.pid bin/
	advice="Follow the README's quick start in another terminal."
else
	advice="WARNING: do not run the README's commands. Another program uses their ports, and could receive them,
including /clear. To follow the README, stop that program and start this demo again.

These commands look up a prompt, kill the leader (n3), and show that the cluster keeps working:

$commands"
fi

echo
echo "Web UI: http://$net.1:$rest"
if has_mp; then echo "Web UI of the MP servers (docs/mp/README.md): http://$net.1:$mp"; fi
cat <<TEXT

$advice

Press Ctrl-C to stop all processes and delete their data.
TEXT
wait
