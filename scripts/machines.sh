# Clean Debian 12 machines that run systemd, for tests: try-package.sh and interop/acceptance read
# this file. A machine is a set of namespaces on a copy of debootstrap's system, with the address
# 10.0.0.N in a network of their own. Needs root, debootstrap and iproute2.
# shellcheck shell=sh

say() { printf '\n== %s\n' "$*"; }
fail() { echo "${0##*/}: $*" >&2; exit 1; }

dir=$(mktemp -d)
base=${BASE:-$dir/base} # BASE=/var/tmp/bookworm keeps debootstrap's system there for next time
layers=$dir/layers       # what each machine has changed in that system
processes=
cpu_group=
# This shell's control groups, in the hierarchies in which systemd tracks its services. Each machine gets a group below
# them, or else the services of one name would share a group, and stopping one would stop all.
cgroups=$(awk -F : '
	$2 == "name=systemd" { print "/sys/fs/cgroup/systemd" $3 }
	$2 == "" { print "/sys/fs/cgroup/unified" $3; print "/sys/fs/cgroup" $3 }
' /proc/$$/cgroup | while read -r group; do [ ! -e "$group/cgroup.procs" ] || echo "${group%/}/${dir##*/}"; done)
remove_groups() {
	if [ -d "$cpu_group" ]; then
		while read -r process; do
			echo "$process" >"$cpu_group/../cgroup.procs"
		done <"$cpu_group/cgroup.procs"
	fi
	for group in $cgroups $cpu_group; do
		[ ! -d "$group" ] || find "$group" -depth -type d -delete || return
	done
}
cleanup() {
	status=$?
	trap - EXIT HUP INT TERM
	for process in $processes; do
		kill -9 "$process" && wait "$process" || true
	done 2>/dev/null
	for mounted in "$dir"/machine-* "$layers"; do
		umount -l "$mounted" 2>/dev/null || true
	done
	for _ in 1 2 3 4 5 6 7 8 9 10; do # The machines' processes may still be exiting.
		remove_groups 2>/dev/null && break
		sleep 0.5
	done
	rm -rf --one-file-system "$dir"
	exit "$status"
}
trap cleanup EXIT
trap 'exit 130' HUP INT TERM

# debian makes the system that all machines start with.
debian() {
	[ ! -e "$base/complete" ] || return 0
	say "a clean Debian 12 in $base"
	debootstrap --variant=minbase --include=systemd,systemd-sysv,dbus,ca-certificates,curl,jq,openssh-server,python3,sudo bookworm "$base" >"$dir/log" 2>&1 || { tail "$dir/log"; fail "debootstrap failed"; }
	touch "$base/complete"
}

# machines [PACKAGE...] prepares what they have in common: the system, with the newest package in
# dist as /kvctrld_*.deb, and their network. They can also install the given Debian packages.
machines() {
	[ "$(id -u)" = 0 ] || fail "only root can start systemd in a namespace"
	# shellcheck disable=SC2012 # our own names
	deb=$(ls -t dist/kvctrld_*.deb 2>/dev/null | head -n 1)
	[ -n "$deb" ] || fail "no package in dist: make release"
	debian
	# The machines have no way out, so what the package depends on is fetched before.
	rm -rf "$base"/kvctrld*
	cp "$deb" "$base"
	echo 'APT::Get::Assume-Yes "true";' >"$base/etc/apt/apt.conf.d/yes"
	echo '127.0.0.1 localhost' >"$base/etc/hosts"
	cp /etc/resolv.conf "$base/etc/resolv.conf"
	chroot "$base" apt-get install --download-only "/${deb##*/}" "$@" >"$dir/log" 2>&1 || { tail "$dir/log"; fail "its dependencies cannot be had"; }

	mkdir "$layers"
	# The upper layer of an overlay cannot be on another overlay, such as a container's /tmp.
	[ "$(stat -f -c %T "$layers")" != overlayfs ] || mount -t tmpfs -o size=16g tmpfs "$layers"

	unshare --net sleep infinity & hub=$!
	processes="$hub"
	until [ "$(readlink /proc/$hub/ns/net)" != "$(readlink /proc/$$/ns/net)" ]; do sleep 0.1; done
	nsenter -t "$hub" -n ip link add hub type bridge
	nsenter -t "$hub" -n ip link set hub up
}

# prioritize PID... raises the CPU share of processes, and of those that they start later. A nice value is not enough
# if the kernel first divides the CPU equally among autogroups, because every service has its own. With cgroup v1, the
# processes therefore also get a group with ten times the usual share. It is limited to half of the cores, or else
# servers that are starting would starve the other tests.
prioritize() {
	renice -n -10 "$@" >/dev/null
	current=$(awk -F : '$2 ~ /(^|,)cpu(,|$)/ { print "/sys/fs/cgroup/cpu" $3 }' /proc/$$/cgroup)
	[ -n "$current" ] && [ -w "$current/cpu.cfs_quota_us" ] || return 0
	cpu_group=${current%/}/${dir##*/}
	mkdir "$cpu_group"
	echo 10240 >"$cpu_group/cpu.shares"
	echo $(($(cat "$cpu_group/cpu.cfs_period_us") * $(nproc) / 2)) >"$cpu_group/cpu.cfs_quota_us"
	for process; do
		echo "$process" >"$cpu_group/cgroup.procs"
	done
}

# power_off N ends a machine, unless it has ended already.
power_off() {
	eval "at=\${parent_$1-} parent_$1="
	[ -n "$at" ] || return 0
	{ kill -9 "$at" && wait "$at"; } 2>/dev/null || true
	# shellcheck disable=SC2086 # one word a process
	processes=$(printf '%s\n' $processes | grep -v -x "$at")
}

# machine N [DIRECTORY...] starts systemd on a copy of the system, with the address 10.0.0.N. The machine sees the
# directories of this one under the same paths.
machine() {
	root=$dir/machine-$1
	# What is left of an earlier one.
	power_off "$1"
	umount "$root" 2>/dev/null || true
	nsenter -t "$hub" -n ip link del "to-$1" 2>/dev/null || true
	rm -rf "$layers/upper-$1" "$layers/work-$1"
	mkdir -p "$root" "$layers/upper-$1" "$layers/work-$1"
	# Without volatile, each fsync of a machine would wait for the writes of everything else on this disk.
	mount -t overlay overlay -o "volatile,lowerdir=$base,upperdir=$layers/upper-$1,workdir=$layers/work-$1" "$root"
	CGROUPS=$cgroups MACHINE=$1 sh -c '
		for group in $CGROUPS; do
			mkdir -p "$group/$MACHINE" && echo $$ >"$group/$MACHINE/cgroup.procs"
		done
		exec "$@"
	' sh unshare --pid --mount --uts --ipc --net --cgroup --fork --kill-child sh -c '
		set -e
		cd "$1"
		mount --make-rprivate /
		mount -t proc proc proc
		mount -t sysfs sysfs sys
		mount -t tmpfs -o mode=755 tmpfs run
		mount -t tmpfs -o mode=755 tmpfs dev
		for device in null zero full random urandom tty; do
			touch dev/$device
			mount --bind /dev/$device dev/$device
		done
		mkdir dev/pts dev/shm
		mount -t devpts -o newinstance,ptmxmode=0666 devpts dev/pts
		ln -s pts/ptmx dev/ptmx
		ln -s /proc/self/fd dev/fd
		if [ -d /sys/fs/cgroup/systemd ]; then
			mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
			mkdir sys/fs/cgroup/systemd
			mount -t cgroup -o none,name=systemd cgroup sys/fs/cgroup/systemd
		else
			mount -t cgroup2 cgroup2 sys/fs/cgroup
		fi
		hostname "machine-$2"
		shift 2
		for shared; do
			mkdir -p ".$shared"
			mount --bind "$shared" ".$shared"
		done
		mkdir -p old
		pivot_root . old
		umount -l old
		exec env -i container=namespace PATH=/usr/sbin:/usr/bin:/sbin:/bin /sbin/init
	' sh "$root" "$@" </dev/null >"$dir/boot-$1" 2>&1 &
	processes="$! $processes"
	until init=$(pgrep -P "$!") && [ "$(cat "/proc/$init/comm")" = systemd ]; do
		kill -0 "$!" 2>/dev/null || { cat "$dir/boot-$1"; fail "systemd did not start"; }
		sleep 0.1
	done
	eval "init_$1=$init parent_$1=$!"
	# The same MAC each time: others remember it when a machine is replaced.
	ip link add eth0 address "02:00:0a:00:00:$(printf %02x "$1")" netns "$init" type veth peer name "to-$1" netns "$hub"
	nsenter -t "$hub" -n ip link set "to-$1" master hub up
	nsenter -t "$init" -n sh -c "ip link set lo up && ip addr add 10.0.0.$1/24 dev eth0 && ip link set eth0 up && ip route add default dev eth0"
	await on "$1" systemctl is-system-running
}

# on N COMMAND runs a command on a machine.
on() {
	eval "at=\$init_$1"
	shift
	nsenter -t "$at" -a env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin DEBIAN_FRONTEND=noninteractive "$@"
}

await() {
	tries=0
	until "$@" >"$dir/log" 2>&1; do
		tries=$((tries + 1))
		[ $tries -lt 150 ] || { tail "$dir/log"; fail "gave up: $*"; }
		sleep 0.4
	done
}
