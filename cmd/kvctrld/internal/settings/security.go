package settings

import (
	"net"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
)

// This file decides where a replica listens by default, and rejects the configurations in which authentication would
// fail open. Both depend on several groups of settings, so they run after all groups have finished.

// hostSetting returns the option --host. ports names the ports that listen on it.
func hostSetting(c *Config, lmcacheKey, ports string) *Option {
	o := setting(&c.Host, "host", "", lmcacheKey, "listen address of "+ports+" (default: all interfaces if "+
		"authentication is on, and otherwise the host of --peer-addr)", values.ParseListenHost)
	o.ignoresEmptyVariable = true // The default may be more open than the config file's value.
	return o
}

// setListenHost applies the default of --host. Without authentication, it is the host of the Raft port, because any
// client that can reach that port controls the replica anyway.
func (c *Config) setListenHost(s *loadState) {
	if c.Host == "" {
		c.Host = "0.0.0.0"
		if peerHost := c.peerHost(); !c.Authenticates() && !loopback.IsWildcard(peerHost) {
			c.Host = peerHost
			c.HostIsPeerHost = true
		}
	}
	if _, port, err := net.SplitHostPort(c.Coordinator.Addr); err == nil {
		c.Coordinator.Addr = net.JoinHostPort(c.Host, port)
	}
	if !c.Controller || !c.InProcess {
		return
	}
	for _, host := range []string{c.Host, c.AdvertiseHost} {
		if strings.Count(host, ":") > 1 && !loopback.IsWildcard(host) { // An IPv4 host:port has one colon.
			s.warnf("LMCache workers cannot reach %s because they support only IPv4", host)
		}
	}
}

func (c *Config) peerHost() string {
	host, _, _ := net.SplitHostPort(c.PeerAddr)
	return host
}

// isLocal reports whether only this machine can reach a port that listens on host.
func isLocal(host string) bool { return loopback.Is(host) && !loopback.IsWildcard(host) }

// checkAuthentication reports the settings with which an operator would expect the replica to be protected, although it
// is not. reportBlanks covers those that were left blank.
func (c *Config) checkAuthentication(s *loadState) {
	if s.blankConfig != "" && !c.Authenticates() && !isLocal(c.Host) {
		s.errorf("%s is empty, so the replica would listen on %s without authentication: name the config file, or "+
			"remove the setting", s.blankConfig, c.Host)
	}
	if c.Authenticates() && !isLocal(c.peerHost()) && c.PeerTLS.Cert == "" && !c.TrustPeerNetwork {
		s.errorf("authentication is on, but anyone who can reach the Raft port %s can bypass it: set --peer-tls-cert, "+
			"--peer-tls-key and --peer-tls-ca, or set --trust-peer-network if a firewall or network policy lets only "+
			"replicas reach that port", c.PeerAddr)
	}
	if c.RequiresToken() {
		return
	}
	const openReplica = "this replica has an API token for joining a cluster, but would give every client full " +
		"access to it: set --auth-file as on the other replicas, or remove %s if they have no authentication"
	if c.TokenFile != "" {
		s.errorf(openReplica, "--token-file")
	} else if len(c.Join) > 0 && !values.IsBlank(s.environ["KVCTRL_TOKEN"]) {
		s.errorf(openReplica, "KVCTRL_TOKEN")
	}
	if s.isSet("api-key-file") && !s.isBlank("api-key-file") {
		s.errorf("api-key-file enables authentication only on a replica that serves MP servers: set --auth-file, " +
			"add --coordinator-port 9300, or remove api-key-file")
	}
}
