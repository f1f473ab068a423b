package cli

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"slices"
	"strconv"
	"time"
)

// This file finds the settings that send others to an address of this machine on which the replica does not listen.

// addressCheckTimeout limits the time that a slow DNS server adds to the start of a replica.
const addressCheckTimeout = 2 * time.Second

// machineNetwork is what the check knows of this machine's network.
type machineNetwork struct {
	own []netip.Addr // without the loopback addresses, on which local proxies and other replicas listen
	// resolve returns the addresses of a host, or nil if they are unknown.
	resolve func(host string) []netip.Addr
}

// warnOfClosedAddresses adds the warnings of closedAddresses. They concern only the default of --host, because an
// operator who has chosen a listen address may have a proxy on the others.
func (c *replicaConfig) warnOfClosedAddresses(ctx context.Context) {
	if !c.HostIsPeerHost {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, addressCheckTimeout)
	defer cancel()
	network := machineNetwork{resolve: func(host string) []netip.Addr {
		addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", host) // A name need not resolve yet.
		for i := range addrs {
			addrs[i] = addrs[i].Unmap()
		}
		return addrs
	}}
	interfaces, _ := net.InterfaceAddrs() // Without them, no address is known to be closed.
	for _, addr := range interfaces {
		if prefix, err := netip.ParsePrefix(addr.String()); err == nil && !prefix.Addr().IsLoopback() {
			network.own = append(network.own, prefix.Addr())
		}
	}
	c.Warnings = append(c.Warnings, c.closedAddresses(network)...)
}

// closedAddresses returns a warning for each setting that names one of the replica's ports on this machine, but not at
// the address that the replica listens on.
func (c *replicaConfig) closedAddresses(network machineNetwork) (warnings []string) {
	check := func(setting string, hosts []string) {
		closed := ""
		for _, host := range hosts {
			addrs := network.resolve(host)
			if hasCommonAddress(addrs, network.resolve(c.Host)) {
				return
			}
			if hasCommonAddress(addrs, network.own) {
				closed = host
			}
		}
		if closed != "" {
			warnings = append(warnings, fmt.Sprintf("%s names %s, which is this machine, but without authentication, "+
				"the replica listens only on %s: set --auth-file or --host 0.0.0.0, or --host %[3]s if a proxy "+
				"listens on that address", setting, closed, c.Host))
		}
	}
	check("--advertise-url", c.hostsWithOwnPort([]string{c.AdvertiseURL}))
	check("--join", c.hostsWithOwnPort(c.Join))
	host, port, err := net.SplitHostPort(c.AdvertiseHost)
	if c.AdvertiseHost != "" && (err != nil || port == strconv.Itoa(c.HeartbeatPort)) {
		check("--advertise-host", []string{cmp.Or(host, c.AdvertiseHost)})
	}
	return warnings
}

// hostsWithOwnPort returns the hosts of those URLs that have the number of one of the replica's REST ports.
func (c *replicaConfig) hostsWithOwnPort(urls []string) (hosts []string) {
	_, coordinatorPort, _ := net.SplitHostPort(c.Coordinator.Addr)
	for _, text := range urls {
		u, err := url.Parse(text)
		if err == nil && u.Port() != "" && (u.Port() == coordinatorPort || u.Port() == strconv.Itoa(c.Port)) {
			hosts = append(hosts, u.Hostname())
		}
	}
	return hosts
}

func hasCommonAddress(a, b []netip.Addr) bool {
	return slices.ContainsFunc(a, func(addr netip.Addr) bool { return slices.Contains(b, addr) })
}
