package main

import (
	"cmp"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/internal/app"
	"github.com/kvctrl/kvctrl/internal/netutil/loopback"
	"github.com/kvctrl/kvctrl/registry"
)

// This file lists the settings of serve, and those that coordinator shares. Each function has one group, puts its
// defaults into a configuration, and says what follows from them.

// config is the configuration of a replica, after all sources have been merged: what it consists of, and what is said
// here.
type config struct {
	app.Config

	TokenFile string // with this replica's own token, or ""
	JoinCA    string
	LogLevel  string
	LogFormat string
	Warnings  []string // about settings that do less than their names say
}

// startLine is a command that starts a replica, with its settings.
type startLine struct {
	command  string
	settings func(*config) []optionGroup
	groups   []optionGroup // for help texts
	options  []*option     // of all groups
	common   []string      // the flags that most people need
	// upstream are the flags of the command of LMCache that it replaces, which can be
	// abbreviated. variables are what the names of its settings in the environment begin with,
	// and files the variables that name the YAML file.
	upstream, variables, files []string
}

// of returns the command with the settings of a configuration, which has their defaults then.
func (l startLine) of(c *config) startLine {
	l.groups, l.options = l.settings(c), nil
	for _, g := range l.groups {
		l.options = append(l.options, g.options...)
	}
	return l
}

var serveLine = startLine{
	command: "serve", settings: serveSettings,
	common: []string{"config", "data-dir", "join", "bootstrap-expect", "peer-addr",
		"advertise-host", "coordinator-port", "auth-file", "tls-cert", "tls-key"},
	upstream: []string{"config", "host", "port", "monitor-ports", "monitor-port",
		"health-check-interval", "lmcache-worker-timeout"},
	variables: []string{"LMCACHE_CONTROLLER_", "KVCTRL_"},
	files:     []string{"KVCTRL_CONFIG", "LMCACHE_CONTROLLER_CONFIG_FILE"},
}.of(new(config))

func newServe() *cobra.Command {
	return serveLine.complete(&cobra.Command{
		Use:        "serve [key=value ...]",
		SuggestFor: []string{"start", "run", "server"},
		Short:      "run a replica for in-process engines and, with --coordinator-port, for MP servers",
		Long: "Runs a replica until SIGTERM or SIGINT. Without flags, it forms a single-node cluster.\n" +
			"Every flag is also a key in the YAML file (--config) and an environment variable, such as\n" +
			"KVCTRL_DATA_DIR. The flags, key=value arguments and variables of lmcache_controller work too.",
		Args: cobra.ArbitraryArgs,
	})
}

func serveSettings(c *config) []optionGroup {
	c.Controller = true
	mpSettings(c) // the defaults: it may lead for replicas that serve MP servers
	return []optionGroup{
		engineSettings(c), clusterSettings(c), promptSettings(c), commandSettings(c),
		contentSettings(c), routerSettings(c), accessSettings(c), backupSettings(c), processSettings(c), tlsSettings(c),
	}
}

var portNumber = between(0, 65535)

func engineSettings(c *config) optionGroup {
	var ports string
	var oldPort, coordinatorPort int
	return optionGroup{"engines", []*option{
		setting(&c.Host, "host", "0.0.0.0", "controller_host",
			"address that the REST API and the worker sockets listen on",
			listenHost),
		setting(&c.Port, "port", 9000, "controller_port",
			"port of the REST API and the web UI for in-process engines", portNumber),
		setting(&ports, "monitor-ports", `{"pull":8300,"reply":8400,"heartbeat":8082}`, "controller_monitor_ports",
			"ZeroMQ ports for workers, as JSON; without a heartbeat port, workers send no heartbeats"),
		setting(&oldPort, "monitor-port", defaultOldPort, "",
			"event port for engines with LMCache older than 0.3.12; 0 disables it. The port is also disabled if you "+
				"set --monitor-ports but not this flag",
			portNumber),
		setting(&c.HealthCheckInterval, "health-check-interval", -time.Second, "health_check_interval",
			"interval between checks for expired workers; -1 disables expiry. A worker can expire only if it has "+
				"sent heartbeats before, or if it has a P2P port and none of its ports respond",
			need("-1 (off) or at least 1s", func(d time.Duration) bool { return d >= time.Second })),
		setting(&c.WorkerTimeout, "lmcache-worker-timeout", 300*time.Second, "lmcache_worker_timeout",
			"time without a heartbeat after which a worker expires", atLeast(time.Second)),
		setting(&c.AdvertiseHost, "advertise-host", "", "controller_advertise_host",
			"host or host:port that workers send heartbeats to. Set this flag when replicas are behind a load "+
				"balancer or a Kubernetes Service (default: --host, or this machine's primary "+
				"address)", heartbeatHost),
		setting(&coordinatorPort, "coordinator-port", 0, "",
			"additional REST port for MP servers, usually 9300 (default: off)", portNumber),
	}, func(s *settings) {
		if s.given("monitor-ports") && !s.given("monitor-port") {
			oldPort = 0 // if the command line names the ports, no other port is opened
		}
		if err := c.setPorts(ports, oldPort); err != nil {
			s.fault("%w", err)
		}
		for _, host := range []string{c.Host, c.AdvertiseHost} {
			if strings.Count(host, ":") > 1 && !loopback.Any(host) { // host:port has one colon
				s.warn("LMCache workers cannot reach %s because they support only IPv4", host)
			}
		}
		if !c.Controller {
			return
		}
		if coordinatorPort != 0 {
			c.Coordinator.Addr = net.JoinHostPort(c.Host, strconv.Itoa(coordinatorPort))
		}
		var err error
		if c.Coordinator.Keys, err = apiKeys(nil, s.environ); err != nil && coordinatorPort != 0 {
			s.fault("%w", err)
		} else if err != nil {
			s.warn("requests to MP servers will have no API key: %v", err)
		}
	}}
}

// clusterSettings say which replicas there are, and what each keeps.
func clusterSettings(c *config) optionGroup {
	return optionGroup{"cluster", []*option{
		setting(&c.NodeID, "node-id", "", "", "unique ID of this replica, independent of its address (default: "+
			"generated on first start and stored in the data directory)"),
		setting(&c.DataDir, "data-dir", "kvctrl-data", "", "directory for the Raft log and snapshots"),
		setting(&c.PeerAddr, "peer-addr", "127.0.0.1:9400", "",
			"listen address for Raft traffic", hostPort),
		setting(&c.PeerAdvertise, "peer-advertise", "", "",
			"address that other replicas use for Raft traffic to this replica (default: --peer-addr)",
			hostPort),
		setting(&c.AdvertiseURL, "advertise-url", "", "",
			"REST URL at which clients and other replicas reach this replica (default: derived from --host and "+
				"--port)", restURL),
		setting(&c.Join, "join", nil, "", "comma-separated REST URLs of the cluster's replicas; all replicas can use "+
			"the same list, which may include the replica itself", each(restURL)),
		setting(&c.JoinCA, "join-ca", "", "", "CA file for verifying the REST certificates of the --join replicas, "+
			"in addition to the system CAs and --tls-ca. This flag does not enable client certificate checks"),
		setting(&c.BootstrapExpect, "bootstrap-expect", 1, "", "number of replicas needed to bootstrap a new "+
			"cluster; with 0, the replica never bootstraps a cluster and waits to be added to an existing "+
			"cluster", between(0, maxReplicas)),
		setting(&c.NoVote, "no-vote", false, "", "join as a non-voting replica, which serves lookups (for example, "+
			"next to a router) but never votes or becomes the leader"),
		setting(&c.LogStore, "log-store", "bolt", "",
			"storage engine for the Raft log: bolt, or wal (faster, but its authors consider it experimental)",
			choice("bolt", "wal")),
		setting(&c.FormatLevel, "format-level", registry.NewestLevel, "",
			"highest data format level that the cluster may write. Keep the previous release's level during an "+
				"upgrade so that rollback stays possible", between(registry.Level1, registry.NewestLevel)),
		setting(&c.LogBytesSnapshot, "log-bytes-snapshot", 64<<20, "", "growth of the Raft log, in bytes, that "+
			"triggers a snapshot. The effective threshold is the larger of this value and half the size of the "+
			"last snapshot", atLeast[int64](1<<20)),
		setting(&c.RaftMultiplier, "raft-multiplier", 1.0, "",
			"multiplier for the Raft election timeout of 500ms, from 1 to 10. Use the same value on all replicas. "+
				"Increase the value if machines stall or network latency is high", between(1.0, 10.0)),
	}, func(s *settings) {
		if strings.HasPrefix(c.DataDir, "~") || strings.ContainsAny(c.DataDir, "$:") { // no shell has replaced them
			s.warn("data-dir %q is used literally: ~ and variables are not expanded", c.DataDir)
		}
		for _, to := range c.Join {
			if hint := portHint(to); hint != "" {
				s.warn("join: %s%s", to, hint)
			}
		}
		here := func(url string) bool { return loopback.Is(hostOfURL(url)) }
		at := cmp.Or(c.PeerAdvertise, c.PeerAddr)
		if here("http://"+at) && len(c.Join) > 0 && !slices.ContainsFunc(c.Join, here) {
			s.warn("the Raft address %s is reachable only from this machine; set peer-addr to an address that the "+
				"other replicas can reach", at)
		}
		if hostOfURL(c.AdvertiseURL) == "" {
			c.AdvertiseURL = "" // the default says how others reach this replica
		}
		if c.BootstrapExpect > 1 && len(c.Join) == 0 && !cluster.InCluster(c.DataDir) {
			s.fault("bootstrap-expect is %d without join: list the other replicas in join", c.BootstrapExpect)
		}
	}}
}

func promptSettings(c *config) optionGroup {
	var size int
	var more []string
	return optionGroup{"hashing", []*option{
		setting(&c.Hash, "hash", "auto", "",
			"hash profile (algorithm and seed) that lookups use to compute chunk keys, such as builtin@0 or "+
				"sha256_cbor@seed=0; auto detects the engines' profile", hashProfile),
		setting(&size, "chunk-size", 256, "", "tokens per chunk; must match the engines' chunk_size"),
		setting(&more, "chunk-sizes", nil, "",
			"comma-separated additional chunk sizes for --hash auto to try; each additional size increases the "+
				"latency of lookups that miss"),
		setting(&c.HashSeeds, "hash-seeds", nil, "", "comma-separated additional PYTHONHASHSEED values for --hash "+
			"auto to try; kvctrld's own PYTHONHASHSEED is always tried"),
	}, func(s *settings) {
		// If our own seed is that of the engines, no setting is needed.
		if seed := unquoted(s.environ["PYTHONHASHSEED"]); seed != "" {
			c.HashSeeds = append([]string{seed}, c.HashSeeds...)
		}
		c.ChunkSizes = []int{size}
		for _, text := range more {
			n, ok := wholeNumber(text)
			if !ok {
				s.fault("chunk-sizes names %q, want numbers of tokens such as 256,512", text)
			} else if !slices.Contains(c.ChunkSizes, n) {
				c.ChunkSizes = append(c.ChunkSizes, n)
			}
		}
		if _, err := c.Finder(nil); err != nil {
			s.fault("hash, chunk-size or chunk-sizes: %w", err)
		}
	}}
}

// commandSettings are about what engines are asked to do.
func commandSettings(c *config) optionGroup {
	return optionGroup{about: "workers", options: []*option{
		setting(&c.SyncThreshold, "full-sync-completion-threshold", 0.8, "full_sync_completion_threshold",
			"fraction of concurrently syncing workers that must finish resending their cache keys (full sync) before "+
				"a worker with an incomplete sync may store chunks again. The threshold applies after 30s. After "+
				"60s, the worker may store chunks even if the threshold is not reached",
			need("above 0 and at most 1", func(v float64) bool { return v > 0 && v <= 1 })),
		setting(&c.SyncTimeout, "full-sync-timeout", 300*time.Second, "full_sync_timeout_s",
			"timeout for a worker to resend all its cache keys (full sync)", atLeast(time.Second)),
		setting(&c.MaxSyncs, "max-syncs", 4, "",
			"maximum number of workers that resend their cache keys (full sync) at the same time",
			atLeast(1)),
		setting(&c.WorkerDeadline, "worker-deadline", executor.DefaultDeadline, "",
			"timeout for a worker's response to a cache operation, such as move or clear",
			between(10*time.Millisecond, 24*time.Hour)),
	}}
}

func processSettings(c *config) optionGroup {
	return optionGroup{about: "process", options: []*option{
		setting(&c.MaxBody, "max-body", 32<<20, "",
			"maximum size of a REST request body, in bytes", atLeast[int64](1024)),
		setting(&c.LogLevel, "log-level", "info", "",
			"log level: trace, debug, info, warn or error", logLevel),
		setting(&c.LogFormat, "log-format", "text", "", "log format: text or json", logFormat),
	}}
}

func tlsSettings(c *config) optionGroup {
	return optionGroup{"TLS", []*option{
		setting(&c.TLSCert, "tls-cert", "", "", "certificate file that enables TLS on the REST ports"),
		setting(&c.TLSKey, "tls-key", "", "", "private key file for --tls-cert"),
		setting(&c.TLSCA, "tls-ca", "", "",
			"CA file for verifying client certificates. This flag enables mutual TLS: REST clients must present a "+
				"certificate signed by this CA"),
		setting(&c.PeerTLS.Cert, "peer-tls-cert", "", "",
			"certificate file for mutual TLS between replicas; needs --peer-tls-key and --peer-tls-ca"),
		setting(&c.PeerTLS.Key, "peer-tls-key", "", "", "private key file for --peer-tls-cert"),
		setting(&c.PeerTLS.CA, "peer-tls-ca", "", "", "CA file for verifying the Raft certificates of other replicas"),
	}, func(s *settings) {
		if (c.TLSCert == "") != (c.TLSKey == "") {
			s.fault("tls-cert and tls-key must be set together, got %q and %q", c.TLSCert, c.TLSKey)
		}
		if c.TLSCA != "" && c.TLSCert == "" {
			s.fault("tls-ca is %q without tls-cert", c.TLSCA)
		}
		peer := []string{c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA}
		if slices.Contains(peer, "") && strings.Join(peer, "") != "" {
			s.fault("peer-tls-cert, peer-tls-key and peer-tls-ca must be set together, got %q, %q and %q",
				c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA)
		}
	}}
}

func namesOf(options []*option) (names []string) {
	for _, o := range options {
		names = append(names, o.name)
	}
	return names
}

// named returns the option that a key names, or nil: by its own name, with dashes or underscores, or by LMCache's key
// for it.
func (l startLine) named(key string) *option {
	key = dashed(key)
	for _, o := range l.options {
		if key == o.name || o.lmcache != "" && key == dashed(o.lmcache) {
			return o
		}
	}
	return nil
}

// maxReplicas is more than any cluster needs: every additional replica makes commits
// slower.
const maxReplicas = 99

var levels, logFormat = choice("trace", "debug", "info", "warn", "error"), choice("text", "json")

// logLevel reads a level, also by its name in Python.
func logLevel(text string) (string, error) {
	switch strings.ToLower(text) {
	case "warning":
		return "warn", nil
	case "critical", "fatal":
		return "error", nil
	}
	return levels(text)
}

// hashProfile reads the name of a hash profile in capitals too. A seed is kept as it is.
func hashProfile(text string) (string, error) {
	name := strings.ToLower(text)
	if i := strings.Index(name, "seed="); i >= 0 {
		name = name[:i] + "seed=" + text[i+len("seed="):]
	}
	return name, nil
}

// defaultOldPort is the port on which LMCache's controller received events before 0.3.12.
const defaultOldPort = 9001

// colons stand between names and ports, with spaces around them or not.
var colons = regexp.MustCompile(`\s*[:=]\s*`)

// setPorts parses the worker ports: JSON, also without its quotes, which a shell may have
// removed, or with Python's. It needs pull and reply. If it is empty or
// null, only the old port is used, as in LMCache, although workers since 0.3.12 cannot
// register there.
func (c *config) setPorts(ports string, old int) error {
	if oneOf(strings.ToLower(ports), "", "null", "none", "{}") {
		c.PullPorts = []int{cmp.Or(old, defaultOldPort)}
		return nil
	}
	p := map[string]int{}
	for _, item := range listOf(strings.Trim(colons.ReplaceAllString(straight.Replace(ports), ":"), "{}")) {
		name, text, ok := strings.Cut(item, ":")
		name, text = strings.ToLower(unquoted(name)), unquoted(text)
		port, isNumber := wholeNumber(text)
		switch {
		case !ok:
			return fmt.Errorf(`monitor-ports is %q, want JSON such as {"pull":8300,"reply":8400,"heartbeat":8082}`,
				ports)
		case !oneOf(name, "pull", "reply", "heartbeat"):
			return fmt.Errorf("monitor-ports names %q, want pull, reply and heartbeat", name)
		case !isNumber && !oneOf(strings.ToLower(text), "null", "none"):
			return fmt.Errorf("monitor-ports: %s is %q, want a port number", name, text)
		case port < 0 || port > 65535:
			return fmt.Errorf("monitor-ports: %s is %d, want 0 to 65535", name, port)
		}
		p[name] = port
	}
	for _, name := range []string{"pull", "reply"} {
		if _, ok := p[name]; !ok {
			return fmt.Errorf("monitor-ports is %q: %q is missing", ports, name)
		}
	}
	c.PullPorts, c.ReplyPort, c.HeartbeatPort = []int{p["pull"]}, p["reply"], p["heartbeat"]
	if old != 0 && old != p["pull"] {
		c.PullPorts = append(c.PullPorts, old)
	}
	return nil
}

// routerSettings are the settings of everything that tells routers which chunks lie where. Both
// planes have them.
func routerSettings(c *config) optionGroup {
	r := &c.Routers
	return optionGroup{"routers", []*option{
		setting(&r.Connect, "kv-events-connect", nil, "", "comma-separated tcp://host:port addresses of routers that "+
			"listen for KV events, such as llm-d. kvctrl publishes the MP servers' cache contents to these "+
			"routers; needs --kv-events-map"),
		setting(&r.Map, "kv-events-map", "", "", "YAML file that maps MP servers and engines to the pods that "+
			"routers send requests to, or that configures Kubernetes discovery; reloaded when it changes"),
		setting(&r.Engines, "vllm-events", "", "", "YAML file that lists vLLM engines whose KV events kvctrl "+
			"consumes, so that routers also see GPU cache contents; reloaded when it changes"),
	}, func(s *settings) {
		if len(r.Connect) > 0 && r.Map == "" {
			s.fault("kv-events-connect is %s without kv-events-map: routers need the map from servers to pods",
				strings.Join(r.Connect, ","))
		}
	}}
}

// accessSettings say who may use the REST ports. Both planes have them.
func accessSettings(c *config) optionGroup {
	a := &c.Access
	return optionGroup{about: "access", options: []*option{
		setting(&a.AuthFile, "auth-file", "", "",
			"YAML file with API tokens and roles, to enable authentication. Roles are read, operate and admin. The "+
				"file is reloaded when it changes. Without this file or an API key, every client has full access"),
		setting(&c.TokenFile, "token-file", "", "", "file with the API token that this replica sends to the --join "+
			"replicas; the read role is sufficient. Alternatively, set KVCTRL_TOKEN to the token"),
		setting(&a.Changes, "changes-per-second", 0, "",
			"rate limit per client for requests that need the operate or admin role, in requests per second; 0 "+
				"disables the limit. Clients are identified by API token, or else by IP "+
				"address", need("0 or more", func(v float64) bool { return v >= 0 })),
		setting(&a.PageNames, "page-names", nil, "", "comma-separated additional host names, such as a proxy's, from "+
			"which the web UI may send write requests when authentication is off. Names without a dot and the hosts "+
			"in --join, --advertise-url and --advertise-host are always allowed", each(hostOf)),
	}}
}

// pageNames returns the names of this cluster that a browser may have in its address line.
func (c config) pageNames() []string {
	host, _, err := net.SplitHostPort(c.AdvertiseHost)
	if err != nil {
		host = c.AdvertiseHost
	}
	names := append([]string{host, hostOfURL(c.AdvertiseURL)}, c.Access.PageNames...)
	for _, to := range c.Join {
		names = append(names, hostOfURL(to))
	}
	return names
}

// backupSettings are the settings of scheduled backups. Both planes have them.
func backupSettings(c *config) optionGroup {
	b := &c.Backup
	return optionGroup{about: "backups", options: []*option{
		setting(&b.Dir, "backup-dir", "", "", "directory for scheduled backups; setting this flag enables scheduled "+
			"backups. Replicas can share a directory. Each replica deletes only its own backups, never those of "+
			"another cluster"),
		setting(&b.Every, "backup-every", time.Hour, "", "interval between scheduled backups",
			atLeast(time.Second)),
		setting(&b.Keep, "backup-keep", 24, "",
			"number of scheduled backups to keep in addition to the newest one",
			atLeast(1)),
	}}
}
