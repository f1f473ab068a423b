#!/bin/sh
# Builds replacements for the base images of the Dockerfile, under the same names, for
# machines that can reach Debian's packages but no image registry:
#
#   debian:bookworm-slim     debootstrap's smallest Debian
#   golang:1.27-bookworm     the same with a C compiler, git and this machine's Go
#
# The Dockerfile works unchanged with them. They lack the registry's layers and its
# security updates. Existing images are kept unless FORCE=1. MIRROR selects another Debian
# mirror than debootstrap's default. Proxy settings (http_proxy, …) come from the
# environment, and additional certificate authorities from this machine's
# /usr/local/share/ca-certificates.
#
# Needs root, debootstrap, docker and Go, and 2 GB in TMPDIR while it runs.
set -eu

docker=${DOCKER:-docker}
go_image=golang:1.27-bookworm
slim_image=debian:bookworm-slim

fail() { echo "stand-in-images: $*" >&2; exit 1; }
[ "$(id -u)" = 0 ] || fail "debootstrap needs root"
command -v debootstrap >/dev/null || fail "debootstrap is missing: apt-get install debootstrap"
$docker version >/dev/null 2>&1 || fail "no Docker daemon answers ($docker version)"

dir=$(mktemp -d)
# If debootstrap was interrupted, file systems may still be mounted here. Unmount them
# first, so that their contents are not deleted.
cleanup() {
	status=$?
	trap - EXIT HUP INT TERM
	for mounted in proc sys dev; do
		umount "$dir/root/$mounted" 2>/dev/null || true
	done
	rm -rf --one-file-system "$dir"
	exit "$status"
}
trap cleanup EXIT
trap 'exit 130' HUP INT TERM

missing() {
	[ "${FORCE:-}" = 1 ] && return 0
	if $docker image inspect "$1" >/dev/null 2>&1; then
		echo "$1 is there: left as it is (FORCE=1 makes it anew)"
		return 1
	fi
}

# inside COMMAND runs a command in the new system, without this machine's environment.
inside() { env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin chroot "$dir/root" "$@"; }

# debian PACKAGES creates a Debian system with these packages in $dir/root.
debian() {
	rm -rf --one-file-system "$dir/root"
	if ! debootstrap --variant=minbase --include="$1" bookworm "$dir/root" ${MIRROR:+"$MIRROR"} >"$dir/log" 2>&1; then
		tail -n 20 "$dir/log" >&2
		fail "debootstrap could not make it; its last lines are above"
	fi
	# Behind a proxy that intercepts TLS, the proxy's certificate authority is installed
	# on this machine. Copy it.
	mkdir -p "$dir/root/usr/local/share/ca-certificates"
	for authority in /usr/local/share/ca-certificates/*.crt; do
		[ -e "$authority" ] && cp "$authority" "$dir/root/usr/local/share/ca-certificates/"
	done
	inside update-ca-certificates >"$dir/log" 2>&1 || fail "update-ca-certificates: $(tail -n 3 "$dir/log")"
	# Like the real slim image: no package cache, now or later, and no manuals.
	cat >"$dir/root/etc/apt/apt.conf.d/docker-clean" <<-'CONF'
		DPkg::Post-Invoke { "rm -f /var/cache/apt/archives/*.deb /var/cache/apt/archives/partial/*.deb /var/cache/apt/*.bin || true"; };
		APT::Update::Post-Invoke { "rm -f /var/cache/apt/archives/*.deb /var/cache/apt/archives/partial/*.deb /var/cache/apt/*.bin || true"; };
		Dir::Cache::pkgcache "";
		Dir::Cache::srcpkgcache "";
	CONF
	inside apt-get clean
	rm -rf "$dir"/root/var/lib/apt/lists/* "$dir"/root/usr/share/doc/* "$dir"/root/usr/share/man/* "$dir"/root/usr/share/locale/*
	: >"$dir/root/etc/resolv.conf"
	rm -f "$dir/root/etc/hostname"
}

# import IMAGE CHANGES... turns $dir/root into an image.
import() {
	image=$1
	shift
	tar -C "$dir/root" --one-file-system -c . | $docker import "$@" - "$image" >/dev/null
	echo "$image: $($docker image inspect --format '{{.Size}}' "$image" | awk '{printf "%.0f MB", $1 / 1e6}')"
}

if missing "$slim_image"; then
	echo "making $slim_image with debootstrap"
	debian ca-certificates
	import "$slim_image" --change 'CMD ["bash"]'
fi

if missing "$go_image"; then
	goroot=$(go env GOROOT) || fail "Go is missing: $go_image needs this machine's"
	case $(go env GOVERSION) in
	go1.27*) ;;
	*) fail "this machine's Go is $(go env GOVERSION), $go_image wants 1.27" ;;
	esac
	echo "making $go_image with debootstrap and $(go env GOVERSION) from this machine"
	debian ca-certificates,gcc,g++,libc6-dev,make,pkg-config,git
	mkdir -p "$dir/root/go/src" "$dir/root/go/bin"
	cp -a "$goroot/." "$dir/root/usr/local/go"
	import "$go_image" --change 'CMD ["bash"]' --change 'WORKDIR /go' --change 'ENV GOPATH=/go' --change 'ENV GOTOOLCHAIN=local' \
		--change 'ENV PATH=/go/bin:/usr/local/go/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin'
fi
