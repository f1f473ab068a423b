package settings

import (
	"cmp"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/fsm/statecheck"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the table of server settings, and the groups that apply to both engines and MP servers.

// Config is the configuration of a replica, after all sources have been merged.
type Config struct {
	app.Config

	TokenFile string // file with the API token that this replica sends to other replicas; may be empty
	JoinCA    string // CA file for the REST certificates of other replicas; may be empty
	LogLevel  string
	LogFormat string
	Warnings  []string // problems that do not prevent the start, such as a setting that has no effect

	InProcess        bool // false if the replica opens no ports for in-process workers
	TrustPeerNetwork bool // true if the operator vouches that only replicas can reach the Raft port
}

// settingsTable returns all settings of kvctrld serve and kvctrld coordinator, and sets c to their defaults. The caller
// must set c.Controller first, because a few MP settings have another name in serve. The finish functions run in the
// order of the table.
func settingsTable(c *Config) []Group {
	return []Group{
		listenSettings(c),
		engineSettings(c),
		hashingSettings(c),
		workerSettings(c),
		mpSettings(c),
		prefixStoreSettings(c),
		clusterSettings(c),
		routerSettings(c),
		accessSettings(c),
		backupSettings(c),
		processSettings(c),
		tlsSettings(c),
	}
}

// DefaultDataDir is the data directory if --data-dir is unset or empty.
const DefaultDataDir = "kvctrl-data"

// maxReplicas limits --bootstrap-expect. Practical clusters are much smaller, because each replica slows down commits.
const maxReplicas = 99

// clusterSettings returns the settings for cluster membership and the Raft log.
func clusterSettings(c *Config) Group {
	return Group{Title: "cluster", Options: []*Option{
		setting(&c.NodeID, "node-id", "", "", "unique ID of this replica, independent of its address (default: "+
			"generated on first start and stored in the data directory)"),
		setting(&c.DataDir, "data-dir", DefaultDataDir, "", "directory for the Raft log and snapshots"),
		setting(&c.PeerAddr, "peer-addr", "127.0.0.1:9400", "",
			"listen address for Raft traffic", values.ParseHostPort),
		setting(&c.PeerAdvertise, "peer-advertise", "", "",
			"address that other replicas use for Raft traffic to this replica (default: --peer-addr)",
			values.ParseHostPort),
		setting(&c.AdvertiseURL, "advertise-url", "", "",
			"REST URL at which clients and other replicas reach this replica (default: derived from --host and "+
				"--port)", values.ParseRESTURL),
		setting(&c.Join, "join", nil, "", "comma-separated REST URLs of the cluster's replicas; all replicas can use "+
			"the same list, which may include the replica itself", values.Each(values.ParseRESTURL)),
		setting(&c.JoinCA, "join-ca", "", "", "CA file for verifying the REST certificates of the --join replicas, "+
			"in addition to the system CAs and --tls-ca. This flag does not enable client certificate checks"),
		setting(&c.BootstrapExpect, "bootstrap-expect", 1, "", "number of replicas needed to bootstrap a new "+
			"cluster; with 0, the replica never bootstraps a cluster and waits to be added to an existing "+
			"cluster", between(0, maxReplicas)),
		setting(&c.NoVote, "no-vote", false, "", "join as a non-voting replica, which serves lookups (for example, "+
			"next to a router) but never votes or becomes the leader"),
		setting(&c.ReadyDNSName, "ready-dns-name", "", "", "DNS name that resolves to the replicas that pass "+
			"their readiness probe, such as a headless Kubernetes Service. A replica that cannot reach the other "+
			"replicas uses the name to distinguish a network partition from quorum loss", values.ParseHost),
		setting(&c.LogStore, "log-store", "bolt", "",
			"storage engine for the Raft log: bolt, or wal (faster, but its authors consider it experimental)",
			Choice("bolt", "wal")),
		setting(&c.FormatLevel, "format-level", registry.NewestLevel, "",
			"highest data format level that the cluster may write. Keep the previous release's level during an "+
				"upgrade so that rollback stays possible", between(registry.OldestLevel, registry.NewestLevel)),
		setting(&c.LogBytesSnapshot, "log-bytes-snapshot", 64<<20, "", "growth of the Raft log, in bytes, that "+
			"triggers a snapshot. The effective threshold is the larger of this value and half the size of the "+
			"last snapshot", atLeast[int64](1<<20)),
		setting(&c.RaftMultiplier, "raft-multiplier", 1.0, "",
			"multiplier for the Raft election timeout of 500ms, from 1 to 10. Use the same value on all replicas. "+
				"Increase the value if machines stall or network latency is high", between(1.0, 10.0)),
		setting(&c.ConsistencyCheckInterval, "consistency-check-interval", statecheck.DefaultInterval, "",
			"interval at which the replicas compare their states, from 1s; 0 disables the checks. They also run soon "+
				"after each election. Use the same value on all replicas",
			satisfies("at least 1s, or 0", func(d time.Duration) bool { return d == 0 || d >= time.Second })),
	}, finish: func(s *loadState) {
		if strings.HasPrefix(c.DataDir, "~") || strings.ContainsAny(c.DataDir, "$:") {
			s.warnf("data-dir %q is used literally: ~ and variables are not expanded", c.DataDir)
		}
		for _, url := range c.Join {
			if hint := values.MissingPortHint(url); hint != "" {
				s.warnf("join: %s%s", url, hint)
			}
			if strings.Contains(url, "://:") {
				s.warnf("join: %s has an empty host, which means this machine", url)
			}
		}
		isLoopback := func(url string) bool { return loopback.Is(values.HostOfURL(url)) }
		peerAddr := cmp.Or(c.PeerAdvertise, c.PeerAddr)
		if isLoopback("http://"+peerAddr) && len(c.Join) > 0 && !slices.ContainsFunc(c.Join, isLoopback) {
			s.warnf("the Raft address %s is reachable only from this machine; set peer-addr to an address that the "+
				"other replicas can reach", peerAddr)
		}
		if values.HostOfURL(c.AdvertiseURL) == "" {
			c.AdvertiseURL = "" // Clients cannot connect to a wildcard address, so the default applies.
		}
		if c.BootstrapExpect > 1 && len(c.Join) == 0 && !cluster.InCluster(c.DataDir) {
			s.errorf("bootstrap-expect is %d without join: list the other replicas in join", c.BootstrapExpect)
		}
	}}
}

// routerSettings returns the settings for publishing KV events to routers and for consuming those of vLLM.
func routerSettings(c *Config) Group {
	r := &c.Routers
	return Group{Title: "routers", Options: []*Option{
		setting(&r.Connect, "kv-events-connect", nil, "", "comma-separated tcp://host:port addresses of routers that "+
			"listen for KV events, such as llm-d. kvctrl publishes the MP servers' cache contents to these "+
			"routers; needs --kv-events-map"),
		setting(&r.Map, "kv-events-map", "", "", "YAML file that maps MP servers and engines to the pods that "+
			"routers send requests to, or that configures Kubernetes discovery; reloaded when it changes"),
		setting(&r.Engines, "vllm-events", "", "", "YAML file that lists vLLM engines whose KV events kvctrl "+
			"consumes, so that routers also see GPU cache contents; reloaded when it changes"),
	}, finish: func(s *loadState) {
		if len(r.Connect) > 0 && r.Map == "" {
			s.errorf("kv-events-connect is %s without kv-events-map: routers need the map from servers to pods",
				strings.Join(r.Connect, ","))
		}
	}}
}

// accessSettings returns the settings for authentication and rate limits on the REST ports.
func accessSettings(c *Config) Group {
	a := &c.Access
	return Group{Title: "access", Options: []*Option{
		setting(&a.AuthFile, "auth-file", "", "",
			"YAML file with API tokens and roles, to enable authentication. Roles are query, read, operate and "+
				"admin. The file is reloaded when it changes. Without this file or an API key, every client has "+
				"full access"),
		setting(&c.TokenFile, "token-file", "", "", "file with the API token that this replica sends to the --join "+
			"replicas; the read role is sufficient. Alternatively, set KVCTRL_TOKEN to the token"),
		setting(&a.Changes, "changes-per-second", 0, "",
			"rate limit per client for requests that need the operate or admin role, in requests per second; 0 "+
				"disables the limit. Clients are identified by API token, or else by IP "+
				"address", satisfies("0 or more", func(v float64) bool { return v >= 0 })),
		setting(&a.PageNames, "page-names", nil, "", "comma-separated additional host names, such as a proxy's, "+
			"under which browsers and local clients may reach a replica without authentication. Names without a dot "+
			"and the hosts in /etc/hosts, --join, --advertise-url and --advertise-host are always allowed",
			values.Each(values.ParseHost)),
	}}
}

// PageNames returns the configured host names under which clients reach this replica.
func (c Config) PageNames() []string {
	host, _, err := net.SplitHostPort(c.AdvertiseHost)
	if err != nil {
		host = c.AdvertiseHost
	}
	names := append([]string{host, c.Host, values.HostOfURL(c.AdvertiseURL)}, c.Access.PageNames...)
	for _, url := range c.Join {
		names = append(names, values.HostOfURL(url))
	}
	return names
}

// backupSettings returns the settings for scheduled backups.
func backupSettings(c *Config) Group {
	b := &c.Backup
	return Group{Title: "backups", Options: []*Option{
		setting(&b.Dir, "backup-dir", "", "", "directory for scheduled backups; setting this flag enables scheduled "+
			"backups. Replicas can share a directory. Each replica deletes only its own backups, never those of "+
			"another cluster"),
		setting(&b.Interval, "backup-every", time.Hour, "", "interval between scheduled backups",
			atLeast(time.Second)),
		setting(&b.Keep, "backup-keep", 24, "",
			"number of scheduled backups to keep in addition to the newest one",
			atLeast(1)),
	}}
}

// processSettings returns the settings for logging and the size of requests.
func processSettings(c *Config) Group {
	return Group{Title: "process", Options: []*Option{
		setting(&c.MaxBody, "max-body", 32<<20, "",
			"maximum size of a REST request body, in bytes", atLeast[int64](1024)),
		setting(&c.LogLevel, "log-level", "info", "",
			"log level: trace, debug, info, warn or error", ParseLogLevel),
		setting(&c.LogFormat, "log-format", "text", "", "log format: text or json", ParseLogFormat),
	}}
}

// ParseLogFormat validates the name of a log format.
var ParseLogFormat = Choice("text", "json")

// ParseLogLevel validates the name of a log level. It also accepts the names of Python's levels.
func ParseLogLevel(text string) (string, error) {
	switch strings.ToLower(text) {
	case "warning":
		return "warn", nil
	case "critical", "fatal":
		return "error", nil
	}
	return Choice("trace", "debug", "info", "warn", "error")(text)
}

// tlsSettings returns the TLS settings of the REST ports and the Raft port.
func tlsSettings(c *Config) Group {
	return Group{Title: "TLS", Options: []*Option{
		setting(&c.TLSCert, "tls-cert", "", "", "certificate file that enables TLS on the REST ports"),
		setting(&c.TLSKey, "tls-key", "", "", "private key file for --tls-cert"),
		setting(&c.TLSCA, "tls-ca", "", "",
			"CA file for verifying client certificates. This flag enables mutual TLS: REST clients must present a "+
				"certificate signed by this CA"),
		setting(&c.PeerTLS.Cert, "peer-tls-cert", "", "",
			"certificate file for mutual TLS between replicas; needs --peer-tls-key and --peer-tls-ca"),
		setting(&c.PeerTLS.Key, "peer-tls-key", "", "", "private key file for --peer-tls-cert"),
		setting(&c.PeerTLS.CA, "peer-tls-ca", "", "", "CA file for verifying the Raft certificates of other replicas"),
		setting(&c.TrustPeerNetwork, "trust-peer-network", false, "",
			"allow authentication without TLS between replicas. The Raft port then grants full access, "+
				"so a firewall or network policy must let only replicas reach it"),
	}, finish: func(s *loadState) {
		if (c.TLSCert == "") != (c.TLSKey == "") {
			s.errorf("tls-cert and tls-key must be set together, got %q and %q", c.TLSCert, c.TLSKey)
		}
		if c.TLSCA != "" && c.TLSCert == "" {
			s.errorf("tls-ca is %q without tls-cert", c.TLSCA)
		}
		peerFiles := []string{c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA}
		if slices.Contains(peerFiles, "") && strings.Join(peerFiles, "") != "" {
			s.errorf("peer-tls-cert, peer-tls-key and peer-tls-ca must be set together, got %q, %q and %q",
				c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA)
		}
	}}
}
