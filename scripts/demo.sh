#!/bin/sh
# Implements `make demo`. Three replicas bootstrap a cluster, simulated MP servers connect, every
# replica serves lookups, a server is drained, and the leader is killed. The demo ends with an example
# of in-process engines. It needs only the kvctrld binary, uses free ports, and keeps its data and
# logs in a temporary directory that it removes on exit.
set -eu

kvctrld=${KVCTRLD:-bin/kvctrld}
dir=$(mktemp -d)
pid_1= pid_2= pid_3= fleet= servers= late=

# Configuration in the caller's environment is meant for a real cluster.
for name in $(env | sed -n 's/^\(KVCTRL_[A-Z_]*\)=.*/\1/p; s/^\(LMCACHE_CONTROLLER_[A-Z_]*\)=.*/\1/p'); do
	unset "$name"
done

# end PID stops a process that this script started, and waits for it.
end() { [ -z "$1" ] || { kill "$1" 2>/dev/null && wait "$1" 2>/dev/null; } || true; }
cleanup() {
	status=$?
	trap - EXIT HUP INT TERM
	end "$fleet"
	end "$late"
	end "$servers"
	end "$pid_1"
	end "$pid_2"
	end "$pid_3"
	if [ "$status" != 0 ]; then
		for log in "$dir"/replica-*.log "$dir/fleet.log" "$dir/servers.log" "$dir/late.log"; do
			[ -s "$log" ] || continue
			echo
			echo "The demo failed. Last lines of $(basename "$log"):"
			tail -n 12 "$log"
		done
	fi
	rm -rf "$dir"
	exit "$status"
}
trap cleanup EXIT
trap 'exit 130' HUP INT TERM

if [ -t 1 ]; then bold=$(printf '\033[1m'); plain=$(printf '\033[0m'); else bold=; plain=; fi
say() { printf '\n%s%s%s\n' "$bold" "$*" "$plain"; }
fail() { printf '\nerror: %s\n' "$*"; exit 1; }
now_ms() {
	now=$(date +%s%N)
	case $now in
	*N) echo "$(date +%s)000" ;; # a date that knows whole seconds only
	*) echo "${now%??????}" ;;
	esac
}
seconds() { awk "BEGIN { printf \"%.1f s\", ($(now_ms) - $1) / 1000 }"; }

# Replica N listens on six ports from here on. The last one is for MP servers.
port() { echo $((base + 6 * ($1 - 1))); }
url() { echo "http://127.0.0.1:$(port "$1")"; }
mp_url() { echo "http://127.0.0.1:$(($(port "$1") + 5))"; }
ask=url # or mp_url: the port that commands are sent to
pid() { eval "echo \$pid_$1"; }

# on N COMMAND... runs a client command against replica N only.
on() {
	replica=$1
	shift
	"$kvctrld" "$@" --addr "$($ask "$replica")"
}
# run N COMMAND... is like on, and prints the command first.
run() {
	replica=$1
	shift
	printf '$ kvctrld'
	for word in "$@"; do printf ' %s' "$word"; done
	printf '    # against replica %s\n' "$replica"
	on "$replica" "$@"
}

start() {
	p=$(port "$1")
	"$kvctrld" serve --node-id "replica-$1" --data-dir "$dir/data-$1" --host 127.0.0.1 --port "$p" \
		--monitor-ports "{\"pull\":$((p + 1)),\"reply\":$((p + 2)),\"heartbeat\":$((p + 3))}" --peer-addr "127.0.0.1:$((p + 4))" --coordinator-port "$((p + 5))" \
		--join "$(url 1),$(url 2),$(url 3)" --bootstrap-expect 3 >>"$dir/replica-$1.log" 2>&1 &
	eval "pid_$1=$!"
}

# Waits until a command succeeds, a minute at most.
until_ok() {
	tries=0
	until "$@" >/dev/null 2>&1; do
		tries=$((tries + 1))
		[ "$tries" -lt 600 ] || fail "timed out waiting for: $*"
		sleep 0.1
	done
}
alive() { kill -0 "$(pid "$1")" 2>/dev/null; }
has_leader() { on "$1" status; }
complete() { [ "$(on "$1" status --json | grep -o '"reachable": *true' | wc -l)" -eq 3 ]; }
holds() { on "$1" lookup --tokens 0..1023 | grep -q "^$2 "; }
leader() { on "$1" status --json | sed -n 's/.*"leader": *{[^}]*"url": *"\([^"]*\)".*/\1/p'; }
one_leader() {
	first=$(leader 1 2>/dev/null) && [ -n "$first" ] && [ "$(leader 2 2>/dev/null)" = "$first" ] && [ "$(leader 3 2>/dev/null)" = "$first" ]
}
# number URL prints the number of the replica with that URL.
number() { for n in 1 2 3; do if [ "$1" = "$(url $n)" ]; then echo "$n"; fi; done; }
# find_roles sets led, follower and other to the numbers of the leader and the followers.
find_roles() {
	asked=$ask ask=url
	until_ok one_leader
	led=$(number "$(leader 1)")
	follower=$((led % 3 + 1))
	other=$((follower % 3 + 1))
	ask=$asked
}

form() {
	for n in 1 2 3; do start "$n"; done
	tries=0
	while [ "$tries" -lt 150 ]; do
		for n in 1 2 3; do alive "$n" || return 1; done
		if one_leader; then return 0; fi
		tries=$((tries + 1))
		sleep 0.1
	done
	fail "the replicas did not form a cluster within 15 seconds"
}

say "1. Three replicas start with empty data directories. All three get the same --join and --bootstrap-expect flags, and bootstrap one cluster."
began=
for try in 1 2 3 4 5; do
	# Stay below the ephemeral port range, and use other ports on each attempt.
	base=$((20000 + ($$ * 18 + try * 1777) % 10000))
	began=$(now_ms)
	if form; then break; fi
	for n in 1 2 3; do
		end "$(pid "$n")"
		eval "pid_$n="
	done
	grep -qi 'address already in use' "$dir"/replica-*.log || fail "a replica exited"
	[ "$try" != 5 ] || fail "no free ports found"
	rm -rf "$dir"/data-* "$dir"/replica-*.log
done
echo "\$ kvctrld serve --join $(url 1),$(url 2),$(url 3) --bootstrap-expect 3    # three times, each with its own ports and data directory"
echo "The cluster formed in $(seconds "$began")."
until_ok complete 1
run 1 status

say "2. Three simulated MP servers start, and a router sends them conversations. mp-0 has stored a prompt with tokens 0 to 1023."
"$kvctrld" simulate --coordinator "$(mp_url 1),$(mp_url 2),$(mp_url 3)" --instances 3 --prompt 0..1023 --routing cache-aware >"$dir/servers.log" 2>&1 &
servers=$!
ask=mp_url
for n in 1 2 3; do until_ok holds "$n" mp-0; done
run 3 instances

say "3. A router looks up which server has the longest cached prefix of a prompt. Every replica serves lookups from its own memory."
for n in 1 2 3; do run "$n" lookup --tokens 0..1099; done

say "4. The leader reads the hit rate from the servers' own counters."
measured() { on 1 status --verbose | grep '^Recomputed share .*%'; }
until_ok measured
on 1 status --verbose | grep '^Served hit rate\|^Recomputed share'

find_roles
say "5. Any replica accepts operations. Before mp-0 is shut down, a drain copies its cache to the other servers."
run "$follower" drain mp-0
run "$other" lookup --tokens 0..1023

find_roles
say "6. The leader, replica $led, is killed with kill -9 while a new MP server starts. With LMCache's single coordinator down, that server's engine could not start."
kill -9 "$(pid "$led")"
began=$(now_ms)
"$kvctrld" simulate --coordinator "$(mp_url "$follower")" --instances 1 --name late- --rate -1 >"$dir/late.log" 2>&1 &
late=$!
wait "$(pid "$led")" 2>/dev/null || true
eval "pid_$led="
echo "Lookups are served during the election:"
run "$follower" lookup --tokens 0..1099
run "$other" lookup --tokens 0..1099
until_ok grep -q registered "$dir/late.log"
echo "The new MP server registered $(seconds "$began") after the kill."
run "$other" status
end "$late"
late=
end "$servers"
servers=

say "7. Replica $led restarts with its old data and catches up."
start "$led"
until_ok complete "$led"
echo "The fleet has stopped, so the state no longer changes. At the same index, all replicas have the same digest:"
same() {
	digest=$(on 1 digest) && [ "$digest" = "$(on 2 digest)" ] && [ "$digest" = "$(on 3 digest)" ]
}
until_ok same
for n in 1 2 3; do run "$n" digest; done

say "8. The same replicas also serve engines with in-process LMCache. Three simulated engines start, and sim-0 copies a prompt to sim-1."
pulls="127.0.0.1:$(($(port 1) + 1)),127.0.0.1:$(($(port 2) + 1)),127.0.0.1:$(($(port 3) + 1))"
replies="127.0.0.1:$(($(port 1) + 2)),127.0.0.1:$(($(port 2) + 2)),127.0.0.1:$(($(port 3) + 2))"
"$kvctrld" simulate --instances 3 --rate 20 --heartbeat 200ms --prompt 0..1023 --pull "$pulls" --reply "$replies" >"$dir/fleet.log" 2>&1 &
fleet=$!
ask=url
for n in 1 2 3; do until_ok holds "$n" sim-0; done
find_roles
if ! run "$follower" move sim-0 sim-1 --tokens 0..1023 --copy; then
	echo "The leader changed, which can happen on a busy machine. kvctrl never repeats an interrupted operation on an engine, so the demo retries:"
	until_ok one_leader
	run "$follower" move sim-0 sim-1 --tokens 0..1023 --copy
fi
until_ok holds "$other" sim-1
run "$other" lookup --tokens 0..1023
end "$fleet"
fleet=

say "9. Summary of the simulated fleets:"
cat "$dir/servers.log" "$dir/fleet.log"
for n in 1 2 3; do
	alive "$n" || fail "replica $n exited"
done

say "Real engines and MP servers are configured with one address, so put a load balancer in front of the replicas (deploy/haproxy.cfg, or docker-compose.yml for a complete setup). Next steps: docs/mp-servers.md for MP servers, docs/in-process.md for in-process engines."
