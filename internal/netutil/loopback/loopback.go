// Package loopback tells whom an address like 127.0.0.1 leads to: every machine, and every container
// with a network of its own, has another one behind it.
//
// Callers: cmd, coordinator/api, coordinator/servers, ingest, internal/netutil/p2pport.
package loopback

import (
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"os"
	"strings"
	"sync"
)

// Is reports whether a host leads to whoever asks, as 127.0.0.1, localhost and 0.0.0.0 do.
func Is(host string) bool {
	host = strings.TrimSuffix(strings.ToLower(host), ".")
	if a, err := netip.ParseAddr(strings.Trim(host, "[]")); err == nil {
		return a.Unmap().IsLoopback() || a.IsUnspecified()
	}
	return host == "localhost" || strings.HasSuffix(host, ".localhost")
}

// Astray reports whether a host leads to this machine, though whoever named it is on another one: from is what Here was
// there, or an address; "" if it is unknown.
func Astray(from, host string) bool { return from != "" && from != Here() && Is(host) }

// Here names the machine or container whose loopback addresses this process has.
var Here = sync.OnceValue(func() string {
	boot, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	network, unknown := os.Readlink("/proc/self/ns/net")
	if err != nil || unknown != nil { // not Linux
		name, _ := os.Hostname()
		return "host-" + name
	}
	sum := sha256.Sum256(append(boot, network...))
	return "host-" + hex.EncodeToString(sum[:8])
})

// Any reports whether a host stands for all addresses of a machine. Others cannot reach it there.
func Any(host string) bool {
	ip, err := netip.ParseAddr(host)
	return host == "" || host == "*" || err == nil && ip.IsUnspecified()
}
