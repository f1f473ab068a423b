package setup

import (
	"crypto/x509"
	"fmt"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
)

// This file handles the address that all replicas share, and writes the files for deploy/haproxy.cfg.

const (
	proxyTarget    = "haproxy"
	proxyKeyPair   = "private/haproxy"
	proxyDir       = proxyTarget + "/haproxy/"
	proxyVariables = proxyTarget + "/default/haproxy"

	proxiedReplicas = 3           // the number of servers in haproxy.cfg
	kvEventPorts    = "5601-5664" // the range that the manual gives for pod maps
)

// resolveSharedHost sets c.sharedHost and c.hasProxy from the validated settings.
func (c *cluster) resolveSharedHost() (warnings []string) {
	host := c.config.AdvertiseHost
	if host == "" {
		if c.config.InProcess && len(c.Replicas) > 1 {
			return []string{"in-process engines accept only one address, so they cannot fail over without a load " +
				"balancer; name it with --set advertise-host=NAME"}
		}
		return nil
	}
	if withoutPort, _, err := net.SplitHostPort(host); err == nil {
		host = withoutPort
	}
	var err error
	if c.sharedHost, err = parseAddress(host); err != nil {
		return []string{fmt.Sprintf("the certificates cannot name advertise-host, which is %v", err)}
	}
	switch {
	case c.Replicas[proxyTarget] != "" || c.Clients[proxyTarget] != "": // Before 0.8, init had no use for the name.
		return []string{"HAProxy's files are not written, because a replica or client is named " + proxyTarget}
	case !slices.Contains(slices.Collect(maps.Values(c.Replicas)), c.sharedHost):
		c.hasProxy = true
		if names := sortedKeys(c.Replicas); len(names) > proxiedReplicas {
			return []string{fmt.Sprintf("haproxy.cfg has %d servers, so HAProxy will not use %s", proxiedReplicas,
				strings.Join(names[proxiedReplicas:], ", "))}
		}
	case len(c.Replicas) > 1:
		return []string{fmt.Sprintf("advertise-host is %s, the address of one replica; a load balancer needs its own, "+
			"because it uses the same ports", c.sharedHost)}
	}
	return nil
}

// certifiedHosts returns the names for a server's certificate: its own, those that all servers share, and those that
// clients use on its machine or through a tunnel.
func (c *cluster) certifiedHosts(own ...string) []string {
	hosts := slices.Concat(own, c.SANs, []string{"localhost", "127.0.0.1", "::1"})
	if c.sharedHost != "" {
		hosts = append(hosts, c.sharedHost)
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

// writeProxy writes the files with which HAProxy uses TLS to both its clients and the replicas. Its certificate is not
// valid for client authentication, so it cannot act as a replica.
func (w *writer) writeProxy() error {
	c := w.cluster
	pair, err := w.certificate(proxyKeyPair, proxyTarget, c.certifiedHosts(), x509.ExtKeyUsageServerAuth)
	if err != nil {
		return err
	}
	var text strings.Builder
	text.WriteString(generatedHeader)
	variables := c.proxySettings()
	for _, name := range sortedKeys(variables) {
		text.WriteString(variable(name, variables[name]))
	}
	w.tree.put(proxyVariables, []byte(text.String()))
	w.tree.put(proxyDir+"ca.crt", w.ca.bundle)
	w.tree.put(proxyDir+"proxy.pem", slices.Concat(pair.cert, pair.key))
	return nil
}

// removeProxy removes HAProxy's files, if an earlier run has written them.
func (w *writer) removeProxy() {
	if _, err := readKeyPair(w.tree, proxyKeyPair); err == nil {
		w.tree.remove(proxyVariables, proxyTarget+"/default", proxyDir+"ca.crt", proxyDir+"proxy.pem", proxyDir,
			proxyTarget, proxyKeyPair+".crt", proxyKeyPair+".key")
	}
}

// proxiedHosts returns the address for each server in haproxy.cfg. With fewer replicas, some occur twice.
func (c *cluster) proxiedHosts() []string {
	names := sortedKeys(c.Replicas)
	hosts := make([]string, proxiedReplicas)
	for i := range hosts {
		hosts[i] = c.Replicas[names[i%len(names)]]
	}
	return hosts
}

// proxySettings returns the variables of haproxy.cfg.
func (c *cluster) proxySettings() map[string]string {
	variables := map[string]string{
		"FRONT_TLS_CA":   "/etc/haproxy/ca.crt",
		"FRONT_TLS_CERT": "/etc/haproxy/proxy.pem",
		"FRONT_USER":     "haproxy",
		"FRONT_SOCKET":   "/run/haproxy/admin.sock",
	}
	if c.hasCoordinator() {
		variables["FRONT_COORDINATOR_PORT"] = strconv.Itoa(coordinatorPort)
	}
	for i, host := range c.proxiedHosts() {
		if strings.Contains(host+c.sharedHost, ":") {
			variables["FRONT_HOST"] = "[::]" // The default accepts only IPv4.
		}
		if strings.Contains(host, ":") {
			host = "[" + host + "]"
		} else if slices.Contains(c.ipv4Names, host) {
			host = "ipv4@" + host
		}
		variables[fmt.Sprint("FRONT_REPLICA_", i+1)] = host
	}
	ports := append([]int{c.config.ReplyPort, c.config.HeartbeatPort}, c.config.PullPorts...)
	for i, name := range []string{"REPLY", "HEARTBEAT", "PULL", "OLD_PULL"} {
		if i < len(ports) && ports[i] != 0 {
			variables["FRONT_"+name+"_PORT"] = strconv.Itoa(ports[i])
		}
	}
	if c.config.Routers.Map != "" {
		variables["FRONT_KV_EVENTS_PORTS"] = kvEventPorts
	}
	return variables
}
