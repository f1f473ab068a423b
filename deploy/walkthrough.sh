#!/bin/bash
# Implements `make walkthrough`: runs the commands of docs/walkthrough.md in one shell on clean Debian 12
# machines, and compares their output with the page. It also renews the certificates and rotates
# the CA as docs/security.md describes.
#
# If such machines cannot be started, it exits with 3, or with 0 if WALKTHROUGH_OPTIONAL is 1.
set -eu
cd "$(dirname "$0")/.."
scripts/need-machines.sh || {
	code=$?
	[ "$code" != 3 ] || [ "${WALKTHROUGH_OPTIONAL:-}" != 1 ] || exit 0
	exit "$code"
}
. deploy/machines.sh
make release >"$dir/release" 2>&1 & release=$!
debian
wait "$release" || { tail "$dir/release"; fail "make release failed"; }
machines

# The reader works on machine 9, and can log in to the others.
ssh-keygen -q -t ed25519 -N "" -f "$dir/key"
for n in 1 2 3 4 5 9; do
	machine $n
	on $n sh -c 'mkdir -p /root/.ssh && cat >/root/.ssh/authorized_keys' <"$dir/key.pub"
done
on 9 sh -c 'umask 077 && cat >/root/.ssh/id_ed25519 && echo StrictHostKeyChecking accept-new >/root/.ssh/config' <"$dir/key"

# Each block of commands becomes a file, with the heading before it and what it shows in two more.
# The certificates are replaced before step 4, whose restarts make every machine connect again.
mkdir "$dir/page"
{
	sed '/^## 4\. /,$d' docs/walkthrough.md
	sed -n '/^### Renewing certificates/,/^## /{s/^###/##/;p;}' docs/security.md
	sed -n '/^## 4\. /,$p' docs/walkthrough.md
} | awk -v to="$dir/page/" '
	/^## / { heading = "\n== " substr($0, 4) "\n" }
	/^```$/ { file = "" }
	file { print >file }
	/^```sh$/ { file = to sprintf("%02d.sh", ++n); print heading >(to sprintf("%02d.heading", n)); heading = "" }
	/^```text$/ { file = to sprintf("%02d.text", n) }
'
tar -C "$dir" -c page | on 9 tar -C /root -x
on 9 sh -c 'mkdir /root/kvctrl && cp /kvctrld_*.deb /root/kvctrl && cat >/root/reader' <deploy/walkthrough-reader.sh

on 9 HOME=/root bash /root/reader &
reader=$!
processes="$reader $processes"
wait "$reader"

say "what the commands do not show"
[ "$(on 5 cat /etc/kvctrl-agent/ca.crt)" = "$(on 9 cat /root/kvctrl/cluster/private/ca-2.crt)" ] || fail "the CA was not rotated"
for n in 5 9; do
	! on $n systemctl --quiet is-active kvctrld || fail "machine $n runs a replica"
done
[ -z "$(on 1 find /etc/kvctrl/replica.key -perm /077)" ] || fail "other users can read a replica's key"
echo "the CA is rotated, only the replicas run kvctrld serve, and their keys are private"
