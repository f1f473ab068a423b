#!/bin/bash
# A Kubernetes cluster on one machine. Each of its four nodes has a real kubelet, containerd and kube-proxy.
#
#   cluster.sh images KVCTRLD NAME...  builds the images pause, lmcache, kvctrld or front, without Docker or a registry
#   cluster.sh up | down
#   cluster.sh run COMMAND...          runs kubectl, helm or any other command in the cluster's network
#   cluster.sh stop-node N             cuts a node's power; it works only under "run"
#   cluster.sh docker COMMAND...       starts a Docker engine instead of the cluster, and runs a command beside it
#
# STATE is a directory for the cluster, and IMAGES one for the images and their build cache. TOOLS has etcd, helm,
# coredns and the Kubernetes programs in bin/, or Docker's. The script needs root and cgroup v1.
#
# The cluster runs in private network, mount, PID, IPC, UTS and cgroup namespaces, with no route out. Keep it that way,
# because the kubelets have no authentication.
set -euo pipefail
: "${STATE:?}" "${IMAGES:?}" "${TOOLS:?}"
NODES=4
API=10.77.0.1
self=$(realpath "$0")
cluster=$STATE/cluster
path=$STATE/bin:$TOOLS/bin:/usr/sbin:/usr/bin:/sbin:/bin
controllers="cpu cpuacct cpuset memory devices freezer blkio pids"
clean=(env -i "PATH=$path" "STATE=$STATE" "TOOLS=$TOOLS" "IMAGES=$IMAGES" "HOME=$cluster" "KUBECONFIG=$cluster/kubeconfig")
namespaces=(unshare --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc)

await() {
	for _ in $(seq 300); do "$@" >/dev/null 2>&1 && return 0; sleep 1; done
	echo "gave up: $*" >&2
	return 1
}

child_of() { pgrep -P "$(cat "$1")" | head -1; }

# Moves this shell into a new child of each of its control groups, so that their limits still apply. Prints the directories.
enter_cgroups() {
	for name in $controllers; do
		parent=/sys/fs/cgroup/$name$(awk -F: -v name="$name" '$2 == name {print $3}' /proc/$$/cgroup)
		mkdir -p "$parent/$1"
		if [ "$name" = cpuset ]; then
			for file in cpuset.cpus cpuset.mems; do cat "$parent/$file" >"$parent/$1/$file"; done
		fi
		# By default, a whole group gets the CPU share of a single process, and would starve on a busy machine.
		[ "$name" != cpu ] || echo $((16 * 1024)) >"$parent/$1/cpu.shares"
		echo $$ >"$parent/$1/cgroup.procs"
		echo "$parent/$1"
	done
}

# In new namespaces: hides all other control groups, and makes the machine's kernel settings read-only.
confine() {
	[ $$ = 1 ] || exit 2 # only the first process of a new PID namespace may do this
	umount -R /sys
	mount -t sysfs -o ro sysfs /sys
	mount -t tmpfs tmpfs /sys/fs/cgroup
	for name in $controllers; do
		mkdir "/sys/fs/cgroup/$name"
		mount -t cgroup -o "$name" cgroup "/sys/fs/cgroup/$name"
	done
	for name in kernel vm fs; do mount --bind -o ro "/proc/sys/$name" "/proc/sys/$name"; done
	for directory in /run /dev/shm; do mount -t tmpfs tmpfs $directory; done
	mount --bind "$cluster/resolv.conf" /etc/resolv.conf
	ip link set lo up
	sysctl -qw net.ipv4.ip_forward=1
}

images() {
	local root=${self%/*/*/*} work=$IMAGES/build debian=docker.io/library/debian:bookworm-slim
	buildah() { command buildah --root "$work/store" --runroot "$work/run" --storage-driver overlay "$@"; }
	mkdir -p "$work/context"
	if ! buildah inspect --type image $debian >/dev/null 2>&1; then
		rm -rf --one-file-system "$work/debian"
		debootstrap --variant=minbase bookworm "$work/debian" >"$work/debootstrap.log" || { tail "$work/debootstrap.log" >&2 && exit 1; }
		rm -rf "$work"/debian/var/cache/apt/archives/*.deb "$work"/debian/var/lib/apt/lists/* "$work"/debian/usr/share/{doc,locale}/*
		echo 'Dir::Cache::pkgcache ""; Dir::Cache::srcpkgcache ""; APT::Keep-Downloaded-Packages "false";' >"$work/debian/etc/apt/apt.conf.d/small"
		base=$(buildah from scratch)
		buildah add --quiet "$base" "$work/debian" /
		buildah config --env PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin "$base"
		buildah commit --quiet --rm "$base" $debian
	fi
	# The project's Dockerfile, with the given binary in place of its first stage.
	install -m 755 "$1" "$work/context/kvctrld"
	install -D -m 644 "$root/deploy/haproxy.cfg" "$work/context/deploy/haproxy.cfg"
	sed -n '/^FROM debian/,$p' "$root/Dockerfile" | sed 's,--from=build /kvctrld,kvctrld,; /--from=build/d' >"$work/kvctrld"
	sed '/ AS kvctrld$/,$d' "$work/kvctrld" >"$work/front"
	cat >"$work/pause" <<-'END'
		FROM debian:bookworm-slim
		ENTRYPOINT ["sleep", "infinity"]
	END
	# This image has only the libraries that Python needs. Pods mount Python and LMCache from the machine, maybe below /root.
	cat >"$work/lmcache" <<-'END'
		FROM debian:bookworm-slim
		RUN apt-get update && apt-get install -y --no-install-recommends libssl3 libsqlite3-0 libreadline8 libnuma1 libgomp1 libexpat1 \
			&& rm -rf /var/lib/apt/lists/* && useradd --uid 1000 --create-home lmcache
		RUN chmod 755 /root
		ENV PATH=/opt/venv/bin:/usr/sbin:/usr/bin:/sbin:/bin LMCACHE_TRACK_USAGE=false HF_HUB_OFFLINE=1 OMP_NUM_THREADS=1 \
			UCX_TLS=tcp,self UCX_NET_DEVICES=eth0
		USER 1000:1000
	END
	for name in "${@:2}"; do
		buildah build --quiet --layers --pull-never --isolation chroot --format docker -t localhost/$name:test -f "$work/$name" "$work/context"
		rm -f "$IMAGES/$name.tar"
		buildah push --quiet localhost/$name:test "docker-archive:$IMAGES/$name.tar:localhost/$name:test"
	done
}

control_plane() {
	confine
	cd "$cluster"
	ip link add nodes type bridge
	ip address add $API/24 dev nodes
	ip link set nodes up
	openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=kubernetes -addext "subjectAltName=IP:$API,IP:10.96.0.1" -keyout api.key -out api.crt 2>/dev/null
	token=$(openssl rand -hex 16)
	echo "$token,admin,admin,system:masters" >tokens.csv
	install -m 600 /dev/stdin kubeconfig <<-END
		{apiVersion: v1, kind: Config, current-context: test, users: [{name: admin, user: {token: "$token"}}],
		 clusters: [{name: test, cluster: {server: "https://$API:6443", certificate-authority: $cluster/api.crt}}],
		 contexts: [{name: test, context: {cluster: test, user: admin}}]}
	END
	sed -i '1i ---' kubeconfig
	etcd --data-dir /run/etcd --unsafe-no-fsync >etcd.log 2>&1 &
	kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=$API --advertise-address=$API --service-cluster-ip-range=10.96.0.0/24 \
		--tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens.csv --authorization-mode=RBAC \
		--service-account-issuer=https://kubernetes.default.svc --service-account-key-file=api.key --service-account-signing-key-file=api.key \
		--kubelet-preferred-address-types=InternalIP >api.log 2>&1 &
	await kubectl get --raw /readyz
	kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 --root-ca-file=api.crt \
		--service-account-private-key-file=api.key --flex-volume-plugin-dir=/run/flex >controllers.log 2>&1 &
	kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 >scheduler.log 2>&1 &
	# The cluster's names are valid for 30 s, as is usual. No other name exists, and nothing is forwarded.
	cat >Corefile <<-END
		cluster.local {
		  bind $API
		  kubernetes cluster.local {
		    kubeconfig $cluster/kubeconfig
		    ttl 30
		  }
		  cache 30
		  reload 2s 1s
		}
		. {
		  bind $API
		  template ANY ANY {
		    rcode NXDOMAIN
		  }
		}
	END
	coredns -conf Corefile >dns.log 2>&1 &
	touch started
	while :; do sleep 3600 & wait $!; done
}

start_node() {
	local n=$1 home=$cluster/node-$1
	mkdir -p "$home"
	ip netns add "node-$n"
	ip link add "node-$n" master nodes up type veth peer name eth0 address "02:00:00:00:00:0$n" netns "node-$n"
	ip route replace "10.78.$n.0/24" via "10.77.0.1$n"
	enter_cgroups "node-$n" >/dev/null
	setsid nsenter --net="/run/netns/node-$n" "${namespaces[@]}" "$self" _node "$n" </dev/null >"$home/node.log" 2>&1 &
	echo $! >"$home/pid"
}

node() {
	local n=$1 home=$cluster/node-$1
	confine
	hostname "node-$n"
	for name in lib log cache; do
		mkdir -p "$home/$name"
		mount --bind "$home/$name" /var/$name
	done
	# A kubelet insists on these values. It reads private copies, and the machine's stay as they are.
	for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
		copy=$(mktemp -p /run)
		echo "${setting#*=}" >"$copy"
		mount --bind "$copy" "/proc/sys/${setting%=*}"
	done
	mount --make-rshared / # among this namespace and its children only, because unshare has made it private
	ip address add "10.77.0.1$n/24" dev eth0
	ip link set eth0 up
	ip route add default via $API
	for other in $(seq "$NODES"); do [ "$other" = "$n" ] || ip route add "10.78.$other.0/24" via "10.77.0.1$other"; done
	cd "$home"
	mkdir -p cni
	cat >cni/pods.conflist <<-END
		{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp",
		  "ipam": {"type": "host-local", "subnet": "10.78.$n.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
	END
	cat >containerd.toml <<-END
		version = 2
		disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
		[plugins."io.containerd.grpc.v1.cri"]
		sandbox_image = "localhost/pause:test"
		restrict_oom_score_adj = true
		disable_apparmor = true
		cni = {bin_dir = "/usr/lib/cni", conf_dir = "$home/cni"}
	END
	cat >kubelet.yaml <<-END
		apiVersion: kubelet.config.k8s.io/v1beta1
		kind: KubeletConfiguration
		authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
		authorization: {mode: AlwaysAllow}
		clusterDNS: [$API]
		clusterDomain: cluster.local
		cgroupDriver: cgroupfs
		protectKernelDefaults: true
		oomScoreAdj: 0
		maxOpenFiles: $(ulimit -Hn)
		evictionHard: {memory.available: "0%"}
		imageGCHighThresholdPercent: 100
		localStorageCapacityIsolation: false
		volumePluginDir: /run/flex
	END
	containerd --config containerd.toml >containerd.log 2>&1 &
	await ctr version
	for name in pause kvctrld lmcache; do ctr -n k8s.io images import "$IMAGES/$name.tar"; done
	for _ in 1 2 3 4 5; do # a kubelet exits if it cannot register in time, and expects to be restarted
		kubelet --config kubelet.yaml --kubeconfig "$KUBECONFIG" --node-ip "10.77.0.1$n" --housekeeping-interval 60s || sleep 1
	done >kubelet.log 2>&1 &
	kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.78.0.0/16 --oom-score-adj 0 --conntrack-max-per-core 0 \
		--conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 >proxy.log 2>&1 &
	while :; do sleep 3600 & wait $!; done
}

# Runs a command with a private Docker engine. The engine ends with the command, which is the namespaces' first process.
with_docker() {
	confine
	mount -t tmpfs tmpfs /var/lib
	# Docker configures its bridges through /sys. This directory has only the devices of this network namespace.
	mkdir /run/sys
	mount -t sysfs sysfs /run/sys
	mount --bind /run/sys/devices/virtual/net /sys/devices/virtual/net
	umount /run/sys
	echo 'version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri", "io.containerd.snapshotter.v1.aufs"]' >/run/containerd.toml
	echo '{"deprecated-key-path": "/run/docker-key.json"}' >/run/docker.json
	containerd --config /run/containerd.toml >"$cluster/containerd.log" 2>&1 &
	await ctr version
	dockerd --config-file /run/docker.json --containerd /run/containerd/containerd.sock --data-root "$cluster/docker" \
		--host unix:///run/docker-test.sock --oom-score-adjust 0 >"$cluster/docker.log" 2>&1 &
	export DOCKER_HOST=unix:///run/docker-test.sock DOCKER_CONFIG=$TOOLS/config
	await docker version
	"$@"
}

# A default storage class with local volumes that look like new ext4 disks.
volumes() {
	echo '---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, provisioner: kubernetes.io/no-provisioner, volumeBindingMode: WaitForFirstConsumer,
 metadata: {name: local, annotations: {storageclass.kubernetes.io/is-default-class: "true"}}}'
	for n in $(seq "$NODES"); do for i in $(seq 12); do
		install -d -m 700 "$cluster/node-$n/lib/volumes/$i/lost+found"
		echo "---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: node-$n-$i}, spec: {storageClassName: local, capacity: {storage: 50Gi},
 accessModes: [ReadWriteOnce], local: {path: /var/lib/volumes/$i},
 nodeAffinity: {required: {nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node-$n]}]}]}}}}"
	done; done
}

verb=$1
shift
case $verb in
images) unshare --mount "$self" _images "$@" ;;
up)
	mkdir "$cluster"
	echo "nameserver $API" >"$cluster/resolv.conf"
	"$self" _launch
	await test -e "$cluster/started"
	for n in $(seq "$NODES"); do "$self" run "$self" _start-node "$n"; done
	volumes | "$self" run kubectl create -f - >/dev/null
	for n in $(seq "$NODES"); do await "$self" run kubectl wait --for=condition=Ready "node/node-$n"; done
	;;
down)
	kill -KILL "$(child_of "$cluster/pid")" || true # the end of a PID namespace's first process ends all others
	while read -r directory; do await find "$directory" -depth -type d -delete; done <"$cluster/cgroups"
	rm -rf --one-file-system "$cluster"/node-*/lib # The logs stay.
	;;
run)
	while read -r directory; do echo $$ >"$directory/cgroup.procs"; done <"$cluster/cgroups"
	exec nsenter -t "$(child_of "$cluster/pid")" -m -n -p -i -u -C "${clean[@]}" env -C "$PWD" "$@"
	;;
stop-node) # Outside the cluster, the link does not exist, and the process ID would be another's.
	ip link set "node-$1" down && kill -KILL "$(child_of "$cluster/node-$1/pid")"
	;;
docker)
	mkdir "$cluster"
	echo "nameserver $API" >"$cluster/resolv.conf"
	trap 'while read -r directory; do await find "$directory" -depth -type d -delete; done <"$cluster/cgroups"' EXIT
	"$self" _launch-docker "$@"
	;;
_images) images "$@" ;;
_launch)
	enter_cgroups "kvctrl-kubelet-$$" >"$cluster/cgroups"
	setsid "${clean[@]}" "${namespaces[@]}" --net "$self" _control-plane </dev/null >"$cluster/log" 2>&1 &
	echo $! >"$cluster/pid"
	;;
_launch-docker)
	enter_cgroups "kvctrl-docker-$$" >"$cluster/cgroups"
	exec "${clean[@]}" "${namespaces[@]}" --net "$self" _docker "$@"
	;;
_docker) with_docker "$@" ;;
_control-plane) control_plane ;;
_start-node) start_node "$1" ;;
_node) node "$1" ;;
*) sed -n '2,11p' "$self" && exit 2 ;;
esac
