package settings

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/executor"
)

// This file has the settings for in-process engines. Only kvctrld serve accepts them.

// defaultLegacyPort is the port on which LMCache's controller received events before 0.3.12.
const defaultLegacyPort = 9001

// listenSettings returns the settings for the listen address.
func listenSettings(c *Config) Group {
	return Group{Title: "listen address", serveOnly: true, Options: []*Option{
		hostSetting(c, "controller_host", "the REST ports and the worker sockets"),
		setting(&c.Port, "port", 9000, "controller_port",
			"port of the REST API and the web UI for in-process engines", portNumber),
	}}
}

// engineSettings returns the settings for the ports that engines use, and for the expiry of their workers.
func engineSettings(c *Config) Group {
	var monitorPorts string
	var legacyPort int
	return Group{Title: "engines", serveOnly: true, Options: []*Option{
		setting(&c.InProcess, "in-process", true, "",
			"open the ZeroMQ ports for in-process engines. If you run only MP servers, set it to false, which also "+
				"makes --coordinator-port default to 9300"),
		setting(&monitorPorts, "monitor-ports", `{"pull":8300,"reply":8400,"heartbeat":8082}`,
			"controller_monitor_ports",
			"ZeroMQ ports for workers, as JSON or as pull=PORT,reply=PORT,heartbeat=PORT; without a heartbeat port, "+
				"workers send no heartbeats"),
		setting(&legacyPort, "monitor-port", defaultLegacyPort, "",
			"event port for engines with LMCache older than 0.3.12; 0 disables it. The port is also disabled if you "+
				"set --monitor-ports but not this flag",
			portNumber),
		setting(&c.HealthCheckInterval, "health-check-interval", time.Minute, "health_check_interval",
			"interval between checks for expired workers; -1 disables expiry",
			satisfies("-1 (off) or at least 1s", func(d time.Duration) bool {
				return d == -time.Second || d >= time.Second
			})),
		setting(&c.WorkerTimeout, "lmcache-worker-timeout", 300*time.Second, "lmcache_worker_timeout",
			"time after which a worker expires if it sends nothing and answers no probe", atLeast(time.Second)),
		setting(&c.AdvertiseHost, "advertise-host", "", "controller_advertise_host",
			"host or host:port that workers send heartbeats to. Set this flag when replicas are behind a load "+
				"balancer or a Kubernetes Service (default: --host, or the address at which the worker "+
				"reaches this machine)", values.ParseHeartbeatHost),
		setting(&c.RequireEnginePlugin, "require-engine-plugin", false, "",
			"report an engine whose plugin kvctrl-lmcache is missing or outdated as a problem, because it can give "+
				"wrong answers, and refuse to move, clear or compress on an in-process one without the plugin. Set "+
				"it on all replicas"),
		setting(&c.UnsafeCommands, "unsafe-commands", false, "",
			"move, clear and compress on an in-process engine without the plugin even while it is serving requests, "+
				"which can then fail or get wrong answers, and even if that ends the pins of other prompts. Set it "+
				"on all replicas"),
	}, finish: func(s *loadState) {
		if !c.InProcess {
			setsLegacyPort := s.isSet("monitor-port") && legacyPort != 0
			if s.isSet("monitor-ports") || setsLegacyPort {
				s.warnf("monitor-ports and monitor-port have no effect, because in-process is false")
			}
			return
		}
		if !s.isSet("monitor-port") && s.isSet("monitor-ports") && !isEmptyPortList(monitorPorts) {
			legacyPort = 0 // An explicit list of ports is complete.
		}
		if err := c.setWorkerPorts(monitorPorts, legacyPort); err != nil {
			s.errorf("%w", err)
		}
	}}
}

// portSeparator matches the colon or equals sign between a name and a port in --monitor-ports.
var portSeparator = regexp.MustCompile(`\s*[:=]\s*`)

// isEmptyPortList reports whether the value of --monitor-ports names no port.
func isEmptyPortList(ports string) bool {
	return oneOf(strings.ToLower(ports), "", "null", "none", "{}")
}

// setWorkerPorts sets the ZeroMQ ports from the values of --monitor-ports and --monitor-port. ports is a JSON object
// with the keys pull, reply and optionally heartbeat. Python's quotes are accepted, and so are missing quotes, which a
// shell may have removed. If ports is empty or null, only the legacy port is opened, as in LMCache, unless it is 0.
// Workers since LMCache 0.3.12 cannot register on that port.
func (c *Config) setWorkerPorts(ports string, legacyPort int) error {
	if isEmptyPortList(ports) {
		if legacyPort != 0 {
			c.PullPorts = []int{legacyPort}
		}
		return nil
	}
	portByName := map[string]int{}
	normalized := portSeparator.ReplaceAllString(ports, ":")
	for _, item := range values.ParseList(strings.Trim(normalized, "{}")) {
		name, text, ok := strings.Cut(item, ":")
		name = strings.ToLower(values.Unquote(name))
		text = values.Unquote(text)
		port, isNumber := values.ParseInteger(text)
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
		portByName[name] = port
	}
	for _, name := range []string{"pull", "reply"} {
		if _, ok := portByName[name]; !ok {
			return fmt.Errorf("monitor-ports is %q: %q is missing", ports, name)
		}
	}
	c.PullPorts = []int{portByName["pull"]}
	c.ReplyPort = portByName["reply"]
	c.HeartbeatPort = portByName["heartbeat"]
	if legacyPort != 0 && legacyPort != portByName["pull"] {
		c.PullPorts = append(c.PullPorts, legacyPort)
	}
	return nil
}

// hashingSettings returns the settings that determine how lookups compute the chunk keys of a prompt.
func hashingSettings(c *Config) Group {
	var chunkSize int
	var extraSizes []string
	return Group{Title: "hashing", serveOnly: true, Options: []*Option{
		setting(&c.Hash, "hash", "auto", "",
			"hash profile (algorithm and seed) that lookups use to compute chunk keys, such as builtin@0 or "+
				"sha256_cbor@seed=0; auto detects the engines' profile", hashProfile),
		setting(&chunkSize, "chunk-size", 256, "", "tokens per chunk; must match the engines' chunk_size"),
		setting(&extraSizes, "chunk-sizes", nil, "",
			"comma-separated additional chunk sizes for --hash auto to try; each additional size increases the "+
				"latency of lookups that miss"),
		setting(&c.HashSeeds, "hash-seeds", nil, "", "comma-separated additional PYTHONHASHSEED values for --hash "+
			"auto to try; kvctrld's own PYTHONHASHSEED is always tried"),
	}, finish: func(s *loadState) {
		// Try this process's seed first. It often equals the engines' seed.
		if seed := values.Unquote(s.environ["PYTHONHASHSEED"]); seed != "" {
			c.HashSeeds = append([]string{seed}, c.HashSeeds...)
		}
		c.ChunkSizes = []int{chunkSize}
		for _, text := range extraSizes {
			n, ok := values.ParseInteger(text)
			if !ok {
				s.errorf("chunk-sizes names %q, want numbers of tokens such as 256,512", text)
			} else if !slices.Contains(c.ChunkSizes, n) {
				c.ChunkSizes = append(c.ChunkSizes, n)
			}
		}
		if _, err := c.Finder(nil); err != nil {
			s.errorf("hash, chunk-size or chunk-sizes: %w", err)
		}
	}}
}

// hashProfile converts the name of a hash profile to lowercase. The seed keeps its case.
func hashProfile(text string) (string, error) {
	name := strings.ToLower(text)
	if i := strings.Index(name, "seed="); i >= 0 {
		name = name[:i] + "seed=" + text[i+len("seed="):]
	}
	return name, nil
}

// workerSettings returns the settings for full syncs and for cache operations on workers.
func workerSettings(c *Config) Group {
	return Group{Title: "workers", serveOnly: true, Options: []*Option{
		setting(&c.SyncThreshold, "full-sync-completion-threshold", 0.8, "full_sync_completion_threshold",
			"fraction of workers that must finish a full sync before the slower workers resume caching. "+
				"In a full sync, a worker resends all of its keys and stores no new chunks. A worker that is still "+
				"syncing after 30s resumes once this fraction of the workers that sync at the same time has "+
				"finished. After 60s, the worker resumes in any case",
			satisfies("above 0 and at most 1", func(v float64) bool { return v > 0 && v <= 1 })),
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
