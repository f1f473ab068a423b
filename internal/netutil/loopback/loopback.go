// Package loopback classifies loopback and wildcard addresses. A loopback address such as 127.0.0.1 is only meaningful
// in the network namespace of the process that advertised it, so the package also identifies that namespace.
package loopback

import (
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"os"
	"strings"
	"sync"
)

// Is reports whether a connection to host stays on the local machine, as with 127.0.0.1, localhost and 0.0.0.0.
func Is(host string) bool {
	host = strings.TrimSuffix(strings.ToLower(host), ".")
	if a, err := netip.ParseAddr(strings.Trim(host, "[]")); err == nil {
		return a.Unmap().IsLoopback() || a.IsUnspecified()
	}
	return host == "localhost" || strings.HasSuffix(host, ".localhost")
}

// IsRemote reports whether host is a loopback address of another machine or container, which this process cannot
// reach. origin identifies the machine that advertised host, by its HostID or its IP address. If origin is empty
// (unknown), IsRemote returns false.
func IsRemote(origin, host string) bool { return origin != "" && origin != HostID() && Is(host) }

// HostID returns an identifier of this process's machine and network namespace. Processes with the same HostID reach
// each other on loopback addresses.
func HostID() string { return cachedHostID() }

var cachedHostID = sync.OnceValue(func() string {
	bootID, bootErr := os.ReadFile("/proc/sys/kernel/random/boot_id")
	namespace, namespaceErr := os.Readlink("/proc/self/ns/net")
	if bootErr != nil || namespaceErr != nil { // not Linux
		name, _ := os.Hostname()
		return "host-" + name
	}
	sum := sha256.Sum256(append(bootID, namespace...))
	return "host-" + hex.EncodeToString(sum[:8])
})

// IsWildcard reports whether host means "all interfaces", as 0.0.0.0, "*" and "" do. A process can listen on a
// wildcard address, but cannot advertise it to other machines.
func IsWildcard(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "" || host == "*" || err == nil && ip.IsUnspecified()
}
