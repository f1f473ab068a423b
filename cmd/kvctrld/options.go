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
	"github.com/kvctrl/kvctrl/internal/loopback"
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
		Short:      "run a replica, for engines with LMCache inside and for MP servers",
		Long: "Runs a replica until SIGTERM or SIGINT; without flags, it is a cluster of one. Every flag is also\n" +
			"a key of the YAML file (--config) and an environment variable (KVCTRL_ and the name in capitals).\n" +
			"LMCache's own flags, key=value words, keys and LMCACHE_CONTROLLER_ variables work unchanged.",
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
		setting(&c.Host, "host", "0.0.0.0", "controller_host", "address that REST and the worker sockets listen on",
			listenHost),
		setting(&c.Port, "port", 9000, "controller_port", "REST port", portNumber),
		setting(&ports, "monitor-ports", `{"pull":8300,"reply":8400,"heartbeat":8082}`, "controller_monitor_ports",
			"worker ports as JSON; without a heartbeat port, workers are not asked to send heartbeats"),
		setting(&oldPort, "monitor-port", defaultOldPort, "",
			"port for engines before LMCache 0.3.12; 0 for none, which is also the default when monitor-ports is set",
			portNumber),
		setting(&c.HealthCheckInterval, "health-check-interval", -time.Second, "health_check_interval",
			"time between checks for silent workers; -1 for none, so that no worker expires. "+
				"Only those expire that used to send heartbeats, or have a P2P port and answer at none of their ports",
			need("-1 (off) or at least 1s", func(d time.Duration) bool { return d >= time.Second })),
		setting(&c.WorkerTimeout, "lmcache-worker-timeout", 300*time.Second, "lmcache_worker_timeout",
			"silence after which a check expires a worker", atLeast(time.Second)),
		setting(&c.AdvertiseHost, "advertise-host", "", "controller_advertise_host",
			"host that workers are told to send heartbeats to, or host:port; set it behind a proxy or a Kubernetes "+
				"Service (default: host, or this machine's address on the route to the internet)", heartbeatHost),
		setting(&coordinatorPort, "coordinator-port", 0, "",
			"port for LMCache's MP servers, as kvctrld coordinator has it (9300); 0 for none", portNumber),
	}, func(s *settings) {
		if s.given("monitor-ports") && !s.given("monitor-port") {
			oldPort = 0 // if the command line names the ports, no other port is opened
		}
		if err := c.setPorts(ports, oldPort); err != nil {
			s.fault("%w", err)
		}
		for _, host := range []string{c.Host, c.AdvertiseHost} {
			if strings.Count(host, ":") > 1 && !loopback.Any(host) { // host:port has one colon
				s.warn("LMCache's workers cannot reach %s: they connect over IPv4 only", host)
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
			s.warn("MP servers are shown no key: %v", err)
		}
	}}
}

// clusterSettings say which replicas there are, and what each keeps.
func clusterSettings(c *config) optionGroup {
	return optionGroup{"replicas", []*option{
		setting(&c.NodeID, "node-id", "", "", "this replica's identity, independent of its address (default: "+
			"generated on the first start and kept in the data directory)"),
		setting(&c.DataDir, "data-dir", "kvctrl-data", "", "directory for the log, snapshots and node id"),
		setting(&c.PeerAddr, "peer-addr", "127.0.0.1:9400", "",
			"address that this replica listens on for other replicas", hostPort),
		setting(&c.PeerAdvertise, "peer-advertise", "", "", "address that other replicas dial (default: peer-addr)",
			hostPort),
		setting(&c.AdvertiseURL, "advertise-url", "", "",
			"this replica's REST URL as others reach it (default: from host and port)", restURL),
		setting(&c.Join, "join", nil, "", "REST URLs of the replicas whose cluster to join, comma separated; "+
			"every node can have the same list, which may include the node itself", each(restURL)),
		setting(&c.JoinCA, "join-ca", "", "", "file of the CA that signs the REST certificates of the replicas "+
			"in join, if it is none of the system's and not tls-ca; clients need no certificate from it"),
		setting(&c.BootstrapExpect, "bootstrap-expect", 1, "", "with join: form a new cluster once so many empty "+
			"replicas see each other; 0 to never form one and wait to be added", between(0, maxReplicas)),
		setting(&c.NoVote, "no-vote", false, "", "with join: join as a permanent copy, for use next to a router: "+
			"it answers lookups but never votes or leads"),
		setting(&c.LogStore, "log-store", "bolt", "",
			"storage engine of the log: bolt, or wal, which is faster and which its makers call experimental",
			choice("bolt", "wal")),
		setting(&c.FormatLevel, "format-level", registry.NewestLevel, "",
			"newest data format that this replica lets the cluster write; hold it at the old level during an "+
				"upgrade to keep the way back to the old release open", between(registry.Level1, registry.NewestLevel)),
		setting(&c.LogBytesSnapshot, "log-bytes-snapshot", 64<<20, "", "bytes of log after which a snapshot is "+
			"taken, however few the entries; but never for less than half a snapshot", atLeast[int64](1<<20)),
		setting(&c.RaftMultiplier, "raft-multiplier", 1.0, "",
			"1 to 10, the same at all replicas: how many times half a second the leader may be silent before "+
				"another one takes over. Raise it where machines stall or are far apart", between(1.0, 10.0)),
	}, func(s *settings) {
		if strings.HasPrefix(c.DataDir, "~") || strings.ContainsAny(c.DataDir, "$:") { // no shell has replaced them
			s.warn("data-dir is taken as it is written: %q", c.DataDir)
		}
		for _, to := range c.Join {
			if hint := portHint(to); hint != "" {
				s.warn("join: %s%s", to, hint)
			}
		}
		here := func(url string) bool { return loopback.Is(hostOfURL(url)) }
		at := cmp.Or(c.PeerAdvertise, c.PeerAddr)
		if here("http://"+at) && len(c.Join) > 0 && !slices.ContainsFunc(c.Join, here) {
			s.warn("only replicas on this machine reach %s: for others, set peer-addr to this machine's address", at)
		}
		if hostOfURL(c.AdvertiseURL) == "" {
			c.AdvertiseURL = "" // the default says how others reach this replica
		}
		if c.BootstrapExpect > 1 && len(c.Join) == 0 && !cluster.InCluster(c.DataDir) {
			s.fault("bootstrap-expect is %d without join: where are the other replicas?", c.BootstrapExpect)
		}
	}}
}

func promptSettings(c *config) optionGroup {
	var size int
	var more []string
	return optionGroup{"prompts", []*option{
		setting(&c.Hash, "hash", "auto", "",
			"chunk-hash profile for lookups: auto, or a name such as builtin@0 or sha256_cbor@seed=0", hashProfile),
		setting(&size, "chunk-size", 256, "", "tokens per chunk, as in the engines' chunk_size"),
		setting(&more, "chunk-sizes", nil, "",
			"further chunk sizes for hash=auto to try, comma separated; each makes misses slower"),
		setting(&c.HashSeeds, "hash-seeds", nil, "", "further PYTHONHASHSEED values for hash=auto to try, "+
			"comma separated; the one in kvctrld's own environment is always tried"),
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
	return optionGroup{about: "syncs", options: []*option{
		setting(&c.SyncThreshold, "full-sync-completion-threshold", 0.8, "full_sync_completion_threshold",
			"a worker may store again once its full sync is complete; "+
				"failing that, after 30s if this share of the workers syncing with it are done, "+
				"and after 60s regardless",
			need("above 0 and at most 1", func(v float64) bool { return v > 0 && v <= 1 })),
		setting(&c.SyncTimeout, "full-sync-timeout", 300*time.Second, "full_sync_timeout_s",
			"time after which an unfinished full sync is abandoned", atLeast(time.Second)),
		setting(&c.MaxSyncs, "max-syncs", 4, "", "most workers that are asked for a full sync at the same time",
			atLeast(1)),
		setting(&c.WorkerDeadline, "worker-deadline", executor.DefaultDeadline, "",
			"longest wait for a worker to answer a command", between(10*time.Millisecond, 24*time.Hour)),
	}}
}

func processSettings(c *config) optionGroup {
	return optionGroup{about: "process", options: []*option{
		setting(&c.MaxBody, "max-body", 32<<20, "", "largest REST request body in bytes", atLeast[int64](1024)),
		setting(&c.LogLevel, "log-level", "info", "",
			"least severe lines of the log: trace, debug, info, warn or error", logLevel),
		setting(&c.LogFormat, "log-format", "text", "", "form of the log: text or json", logFormat),
	}}
}

func tlsSettings(c *config) optionGroup {
	return optionGroup{"TLS", []*option{
		setting(&c.TLSCert, "tls-cert", "", "", "certificate file for REST, which then uses TLS"),
		setting(&c.TLSKey, "tls-key", "", "", "private key file for tls-cert"),
		setting(&c.TLSCA, "tls-ca", "", "", "CA file; clients must present a certificate signed by this CA"),
		setting(&c.PeerTLS.Cert, "peer-tls-cert", "", "",
			"certificate file; enables mutual TLS between replicas, together with peer-tls-key and peer-tls-ca"),
		setting(&c.PeerTLS.Key, "peer-tls-key", "", "", "private key file for peer-tls-cert"),
		setting(&c.PeerTLS.CA, "peer-tls-ca", "", "", "file of the CA that signs the replicas' certificates"),
	}, func(s *settings) {
		if (c.TLSCert == "") != (c.TLSKey == "") {
			s.fault("tls-cert and tls-key go together: %q, %q", c.TLSCert, c.TLSKey)
		}
		if c.TLSCA != "" && c.TLSCert == "" {
			s.fault("tls-ca is %q without tls-cert", c.TLSCA)
		}
		peer := []string{c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA}
		if slices.Contains(peer, "") && strings.Join(peer, "") != "" {
			s.fault("peer-tls-cert, peer-tls-key and peer-tls-ca go together: %q, %q, %q",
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
		setting(&r.Connect, "kv-events-connect", nil, "", "routers that wait for KV events, as llm-d does: "+
			"tcp://host:port, comma separated. They learn what MP servers hold near their pods; needs kv-events-map"),
		setting(&r.Map, "kv-events-map", "", "", "YAML file with the pods that each MP server or engine serves, "+
			"as routers address them, or with where to find them in Kubernetes; it is read again when it changes"),
		setting(&r.Engines, "vllm-events", "", "", "YAML file with the vLLM engines whose own KV events are read, "+
			"so that routers also learn what is on their GPUs; it is read again when it changes"),
	}, func(s *settings) {
		if len(r.Connect) > 0 && r.Map == "" {
			s.fault("kv-events-connect is %s without kv-events-map: routers know pods, not servers",
				strings.Join(r.Connect, ","))
		}
	}}
}

// accessSettings say who may use the REST ports. Both planes have them.
func accessSettings(c *config) optionGroup {
	a := &c.Access
	return optionGroup{about: "access", options: []*option{
		setting(&a.AuthFile, "auth-file", "", "",
			"YAML file with the tokens of clients and their roles: read, operate or admin; read again when it "+
				"changes. Without it, and without API keys, everybody who reaches a REST port may do everything"),
		setting(&c.TokenFile, "token-file", "", "", "file with this replica's own token, "+
			"which it shows to the replicas in join; the role read is enough. KVCTRL_TOKEN has the token itself"),
		setting(&a.Changes, "changes-per-second", 0, "",
			"how many requests a second one client may send that need more than the role read; 0 for no limit. "+
				"A client is a token, or else an address", need("0 or more", func(v float64) bool { return v >= 0 })),
		setting(&a.PageNames, "page-names", nil, "", "further names under which people open the page, "+
			"such as a proxy's, comma separated. Without tokens, it changes nothing under names that have "+
			"a dot and are neither here nor in join, advertise-url or advertise-host", each(hostOf)),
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
		setting(&b.Dir, "backup-dir", "", "", "directory for scheduled backups of this replica's state. Replicas "+
			"may share one: each writes and deletes its own files there, and never deletes those of another cluster"),
		setting(&b.Every, "backup-every", time.Hour, "", "with backup-dir: time between two backups",
			atLeast(time.Second)),
		setting(&b.Keep, "backup-keep", 24, "",
			"with backup-dir: how many to keep beside the newest; the oldest are deleted when the next one is due",
			atLeast(1)),
	}}
}
