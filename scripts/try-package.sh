#!/bin/sh
# Tests what make release has built with the commands of the installation pages, on clean Debian 12
# machines that run systemd: one on which the package is installed, upgraded, removed and purged,
# three that become one cluster without kvctrld init, a GPU node, and one that takes the archive.
#
#   scripts/try-package.sh
#   BASE=/var/tmp/bookworm scripts/try-package.sh    keeps debootstrap's system there for next time
#
# machines.sh says what it needs.
set -eu
cd "$(dirname "$0")/.."

. scripts/machines.sh
machines
archive=${deb%_*}_linux_${deb##*_}
tar -C "$base" -xzf "${archive%.deb}.tar.gz"

shown() { echo "\$ $*" | sed 's/^\$ on \([0-9]\)/\1$/'; "$@"; }
# follow N TEXT runs the first commands after a text in the installation pages on a machine.
follow() {
	awk -v text="$2" 'index($0, text) { on = 1 } on && /^```$/ { exit } on == 2 { print } on && /^```sh$/ { on = 2 }' docs/install.md docs/reference/without-init.md |
		sed "s/^\(KVCTRL_PEER_ADDR=10.0.0\).1/\1.$1/; s/^KVCTRL_NODE_ID=n1/KVCTRL_NODE_ID=n$1/" >"$dir/commands"
	[ -s "$dir/commands" ] || fail "the installation pages have no commands after $2"
	on "$1" sh -ec "cd ${3:-/}; . /dev/stdin" <"$dir/commands" >"$dir/log" 2>&1 || { cat "$dir/commands"; tail "$dir/log"; fail "these commands failed"; }
}

say "one machine"
machine 9
follow 9 '## Single node'
shown on 9 kvctrld status
shown on 9 kvctrld instances --addr http://127.0.0.1:9300
shown on 9 systemctl is-enabled kvctrld
on 9 sh -c 'kvctrld serve --help >/dev/null && [ -s /usr/share/man/man1/kvctrld-serve.1.gz ]' || fail "manual pages are missing"
on 9 test -s /usr/share/doc/kvctrld/licenses/github.com/hashicorp/raft/LICENSE || fail "licenses are missing"
on 9 systemd-analyze verify --man=no kvctrld.service kvctrld-agent.service || fail "the units have faults"
on 9 systemctl is-active kvctrld-agent >/dev/null && fail "an agent runs without a configuration"

say "an upgrade keeps settings and data, and restarts"
on 9 sh -c 'echo KVCTRL_LOG_LEVEL=debug >>/etc/default/kvctrld'
node=$(on 9 cat /var/lib/kvctrl/node-id 2>/dev/null || on 9 ls /var/lib/kvctrl)
was=$(on 9 systemctl show -P MainPID kvctrld)
on 9 apt-get install --reinstall "/${deb##*/}" >"$dir/log" 2>&1 || { tail "$dir/log"; fail "apt-get install failed"; }
[ "$(on 9 systemctl show -P MainPID kvctrld)" != "$was" ] || fail "it was not restarted"
on 9 grep -q LOG_LEVEL=debug /etc/default/kvctrld || fail "the settings are gone"
await on 9 kvctrld status
[ "$(on 9 cat /var/lib/kvctrl/node-id 2>/dev/null || on 9 ls /var/lib/kvctrl)" = "$node" ] || fail "it is another node"

say "remove keeps data, purge does not"
on 9 apt-get remove kvctrld >"$dir/log" 2>&1 || { cat "$dir/log"; fail "remove failed"; }
on 9 sh -c '[ -d /var/lib/kvctrl ] && [ -e /etc/default/kvctrld ]' || fail "remove deleted too much"
on 9 pgrep kvctrld >/dev/null && fail "it still runs"
on 9 apt-get purge kvctrld </dev/null >"$dir/log" 2>&1 || { cat "$dir/log"; fail "purge failed"; }
on 9 sh -c 'ls -d /var/lib/kvctrl /etc/default/kvctrld /etc/systemd/system/*/kvctrld.service 2>/dev/null' && fail "purge left these"

say "three machines"
for n in 1 2 3; do
	machine $n
	follow $n '## Three nodes'
done
three() { [ "$(on 2 kvctrld status --addr 10.0.0.2:9000 | grep -c ' ok ')" = 3 ]; }
await three
shown on 2 kvctrld status --addr 10.0.0.2:9000

say "a GPU node runs no replica, even if the package was installed first"
machine 5
follow 5 '## Single node'
on 5 sh -c 'kvctrld init /root/cluster --replica n1=10.0.0.1 && cp -r /root/cluster/agent/* /etc' >/dev/null
on 5 systemctl restart kvctrld kvctrld-agent
for when in "after a restart" "after an upgrade"; do
	on 5 systemctl is-active kvctrld >/dev/null && fail "a replica runs $when"
	await on 5 curl -sf http://127.0.0.1:9310/metrics
	on 5 apt-get install --reinstall "/${deb##*/}" >"$dir/log" 2>&1 || { tail "$dir/log"; fail "apt-get install failed"; }
done

say "the archive"
machine 4
on 4 apt-get install libzmq5 >"$dir/log" 2>&1 || { tail "$dir/log"; fail "no libzmq5"; }
follow 4 '## Other Linux systems' "/$(basename "$archive" .deb)"
await on 4 kvctrld status
shown on 4 kvctrld version
echo "all is well"
