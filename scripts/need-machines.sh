#!/bin/sh
# Makes sure that scripts/machines.sh can start Debian machines: as root, with debootstrap, ip and
# ssh-keygen, which are installed on Debian and Ubuntu, and where namespaces are allowed. Exit
# code 3: it cannot, and says why.
set -eu

cannot() {
	echo "cannot run the acceptance test because Debian machines cannot be started: $*" >&2
	exit 3
}
[ "$(id -u)" = 0 ] || cannot "only root can start them"
PATH=$PATH:/usr/sbin:/sbin
missing=
command -v debootstrap >/dev/null 2>&1 || missing="$missing debootstrap"
command -v ip >/dev/null 2>&1 || missing="$missing iproute2"
command -v ssh-keygen >/dev/null 2>&1 || missing="$missing openssh-client"
command -v pgrep >/dev/null 2>&1 || missing="$missing procps"
if [ -n "$missing" ]; then
	code=0
	# shellcheck disable=SC2086 # one word a package
	"$(dirname "$0")/apt-install.sh" "the machines of the acceptance test" $missing || code=$?
	[ "$code" != 3 ] || cannot "there is no$missing"
	[ "$code" = 0 ] || exit "$code"
fi
unshare --pid --mount --uts --ipc --net --cgroup --fork sh -c '
	mount --make-rprivate / && mount -t tmpfs tmpfs /mnt && mkdir /mnt/a /mnt/b /mnt/c /mnt/d &&
	mount -t overlay overlay -o lowerdir=/mnt/a,upperdir=/mnt/b,workdir=/mnt/c /mnt/d' 2>/dev/null ||
	cannot "namespaces or overlays are not allowed"
