package setup

import (
	"context"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"slices"
	"strings"
	"time"
)

// This file makes HAProxy and the workers' ports agree on an IP version.
//
// HAProxy prefers a name's IPv6 address. The workers' ports accept only IPv4 unless host is "::", because they have no
// authentication and a firewall may not cover IPv6. HAProxy therefore gets to use IPv4 wherever a replica has it.

// Resolver looks up the addresses of a host name. *net.Resolver implements it.
type Resolver interface {
	LookupNetIP(ctx context.Context, network, host string) ([]netip.Addr, error)
}

const (
	defaultHost   = "0.0.0.0"
	allAddresses  = "::" // the value of host for both IPv4 and IPv6
	lookupTimeout = 5 * time.Second
)

// chooseIPVersion sets c.ipv4Names. If HAProxy can reach a replica only over IPv6, and mayOpen is true, it sets host
// instead. The setting goes into cluster.yaml, so that later runs keep it whatever the names resolve to.
func (c *cluster) chooseIPVersion(resolver Resolver, mayOpen bool) (warnings []string) {
	if !c.hasProxy || !c.config.InProcess || c.config.Host != defaultHost {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	var withoutIPv4 []string
	for _, host := range slices.Compact(slices.Sorted(slices.Values(c.proxiedHosts()))) {
		ip, err := netip.ParseAddr(host)
		isName := err != nil
		needsIPv6 := ip.Is6()
		if isName {
			needsIPv6 = hasOnlyIPv6(ctx, resolver, host)
		}
		if needsIPv6 {
			withoutIPv4 = append(withoutIPv4, host)
		} else if isName {
			c.ipv4Names = append(c.ipv4Names, host)
		}
	}
	hosts := strings.Join(withoutIPv4, ", ")
	switch {
	case hosts == "":
		return nil
	case mayOpen && c.Settings["host"] == "":
		c.Settings["host"] = allAddresses
		c.config.Host = allAddresses
		c.ipv4Names = nil
		return []string{fmt.Sprintf("HAProxy needs IPv6 to reach %s, so host=:: opens the workers' ports on IPv6 too. "+
			"They have no authentication, so make sure that your firewall covers IPv6", hosts)}
	}
	return []string{fmt.Sprintf("engines cannot connect through HAProxy to %s, because the workers' ports accept only "+
		"IPv4. They have no authentication, so make sure that your firewall covers IPv6, and then add --set host=::",
		hosts)}
}

// hasOnlyIPv6 reports whether a name is known to have no IPv4 address.
func hasOnlyIPv6(ctx context.Context, resolver Resolver, name string) bool {
	if resolver == nil {
		return false
	}
	ips, err := resolver.LookupNetIP(ctx, "ip", name)
	return err == nil && !slices.ContainsFunc(ips, func(ip netip.Addr) bool { return ip.Unmap().Is4() })
}

// hadClosedWorkerPorts reports whether the previous run has left the workers' ports closed on all replicas. If it has
// not, the firewall was set up for the addresses that they accepted then.
func hadClosedWorkerPorts(t *tree) bool {
	files, _ := fs.Glob(os.DirFS(t.dir), replicaDir("*")+"replica.env") // It fails only for an invalid pattern.
	for _, file := range files {
		text, err := t.read(file)
		if err != nil || !strings.Contains(string(text), variable(variableName("in-process"), "false")) {
			return false
		}
	}
	return len(files) > 0
}
