package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
	"github.com/kvctrl/kvctrl/internal/app"
)

// This file lists the settings of coordinator: every flag of `lmcache coordinator`, with its
// default, and those of a replica.

var coordinatorLine = startLine{
	command: "coordinator", settings: coordinatorSettings,
	common: []string{"config", "data-dir", "join", "bootstrap-expect", "peer-addr",
		"port", "api-key-file", "auth-file", "tls-cert", "tls-key"},
	upstream:  namesOf(mpSettings(new(config)).options),
	variables: []string{"KVCTRL_"},
	files:     []string{"KVCTRL_CONFIG"},
}.of(new(config))

func newCoordinator() *cobra.Command {
	return coordinatorLine.complete(&cobra.Command{
		Use:   "coordinator",
		Short: "run a replica for MP servers only (replaces `lmcache coordinator`)",
		Long: "Runs a replica until SIGTERM or SIGINT. Without flags, it forms a single-node cluster.\n" +
			"Every flag is also a key in the YAML file (--config) and an environment variable, such as\n" +
			"KVCTRL_DATA_DIR. The flags of `lmcache coordinator` work too.",
	})
}

func coordinatorSettings(c *config) []optionGroup {
	// The defaults of these three: it does not listen for engines, but may lead.
	engines, prompts := engineSettings(c), promptSettings(c)
	commandSettings(c)
	mp := mpSettings(c)
	finish := mp.finish
	mp.finish = func(s *settings) {
		engines.finish(s)
		prompts.finish(s)
		finish(s)
	}
	return []optionGroup{
		mp, contentSettings(c), clusterSettings(c), routerSettings(c), accessSettings(c),
		backupSettings(c), processSettings(c), tlsSettings(c),
	}
}

func mpSettings(c *config) optionGroup {
	var (
		m                                = &c.Coordinator
		host, extra, algorithm, otlp     string
		port, size                       int
		files                            []string
		transport, brokers, topic, group string
		noMetrics                        bool
		checkpoints                      time.Duration
	)
	orOff := need("0 (off) or more", func(d time.Duration) bool { return d >= 0 })
	positive := need("more than 0", func(d time.Duration) bool { return d > 0 })
	share := need("more than 0 and at most 1", func(v float64) bool { return v > 0 && v <= 1 })
	return optionGroup{"MP servers", []*option{
		setting(&host, "host", "0.0.0.0", "", "address that the REST API listens on", listenHost),
		setting(&port, "port", 9300, "", "port of the REST API and the web UI", portNumber),
		setting(&m.Timeout, "instance-timeout", 30*time.Second, "",
			"time without a heartbeat after which an MP server expires",
			positive),
		setting(&m.CheckInterval, "health-check-interval", 10*time.Second, "",
			"interval between checks for expired MP servers; 0 disables expiry", orOff),
		setting(&size, "chunk-size", 256, "", "minimum chunk size in tokens, enforced only if you set this flag. The "+
			"first engine to start sets the fleet's chunk size, and kvctrld chunk-size changes that "+
			"size", between(1, directory.MaxChunkSize)),
		setting(&files, "api-key-file", nil, "http-api-key-file", "file with an API key that clients can "+
			"authenticate with; repeatable. LMCACHE_API_KEY_FILE and LMCACHE_API_KEY each add one more key"),
		setting(&m.KeepAlive, "timeout-keep-alive", 10*time.Second, "",
			"minimum time that idle HTTP connections stay open", positive),
		setting(&m.Files.Checkpoint, "checkpoint-path", "", "",
			"checkpoint file of LMCache's coordinator to import into a new cluster. kvctrl never writes this file"),
		setting(&checkpoints, "checkpoint-interval", 60*time.Second, "",
			"ignored; accepted for compatibility with LMCache. kvctrl persists every write before it responds"),
		setting(&m.Files.Metadata, "metadata-path", "", "", "metadata file of LMCache's coordinator, with quotas and "+
			"pins to import into a new cluster. kvctrl never writes this file"),
		setting(&extra, "extra-config", "{}", "", "additional settings, as a JSON object. The only supported key, "+
			"disabled_controllers, can list FleetEvictionController (disables quotas, pins and deletes) and "+
			"PrefetchManager (disables prefetches)"),

		setting(&m.Eviction.Every, "eviction-check-interval", 5*time.Second, "",
			"interval between checks for tenants over their quota; 0 disables eviction", orOff),
		setting(&m.Eviction.Ratio, "eviction-ratio", 0.2, "",
			"fraction of an over-quota tenant's keys to evict in each round, from 0 to 1", between(0.0, 1)),
		setting(&m.Eviction.Watermark, "trigger-watermark", 1, "",
			"fraction of a tenant's quota at which eviction starts, up to 1", share),
		setting(&m.LeaseShare, "lease-share", 0.5, "",
			"fraction of a tenant's quota that its leases (pins with a TTL) may use", share),
		setting(&algorithm, "hash-algorithm", tokens.Blake3, "", "chunk hash algorithm of the MP servers; use "+
			"builtin for servers without vLLM. For sha256, sha256_cbor, xxhash and xxhash_cbor, set PYTHONHASHSEED "+
			"to the servers' value"),
		setting(&m.Blend, "enable-blend-lookup", false, "",
			"serve CacheBlend lookups, which find stored chunks at any position in a prompt. Set this flag on all "+
				"replicas"),
		setting(&m.BlendStride, "blend-probe-stride", 1, "",
			"step in tokens between the prompt positions that a CacheBlend lookup checks; 1 checks every "+
				"position", atLeast(1)),
		setting(&noMetrics, "disable-metrics", false, "",
			"ignored; accepted for compatibility with LMCache. /metrics is always served"),
		setting(&otlp, "otlp-endpoint", "", "", "not supported: kvctrl does not export OpenTelemetry data",
			func(text string) (string, error) { return "", fmt.Errorf("%q, but OTLP export is not supported", text) }),
		setting(&transport, "event-transport", "http", "", "transport for cache events from MP servers: http or "+
			"kafka. Use the same value on all replicas", choice("http", "kafka")),
		setting(&brokers, "kafka-bootstrap-servers", "", "",
			"comma-separated host:port addresses of Kafka brokers; required with --event-transport kafka"),
		setting(&topic, "kafka-topic", "lmcache-cache-events", "",
			"Kafka topic that MP servers publish cache events to"),
		setting(&group, "kafka-group-id", "lmcache-coordinator", "",
			"Kafka client ID. kvctrl uses no consumer group and stores its offsets in the Raft log"),
	}, func(s *settings) {
		m.Addr = net.JoinHostPort(host, strconv.Itoa(port))
		if s.given("chunk-size") {
			m.ChunkSize = int64(size)
		}
		if level, err := logLevel(s.environ["LMCACHE_LOG_LEVEL"]); !s.given("log-level") && err == nil {
			c.LogLevel = level
		}
		if transport == "kafka" {
			servers, err := each(broker)(listOf(brokers))
			if err != nil {
				s.fault("kafka-bootstrap-servers has %w", err)
			} else if servers == nil {
				s.fault("event-transport kafka needs kafka-bootstrap-servers")
			}
			m.Kafka = app.Kafka{Servers: servers, Topic: topic, Name: group}
		}
		var err error
		if m.Keys, err = apiKeys(files, s.environ); err != nil {
			s.fault("%w", err)
		}
		m.HashAlgorithm = hashAlgorithm(algorithm, s.environ)
		if _, err := tokens.New(m.HashAlgorithm, max(size, 1)); err != nil {
			s.fault("hash-algorithm: %w", err)
		}
		disable(m, extra, s)
		paths := map[string]string{"checkpoint-path": m.Files.Checkpoint, "metadata-path": m.Files.Metadata}
		for name, path := range paths {
			if path != "" {
				s.warn("%s is only imported and never written: each replica keeps its state in the data directory "+
					"(%s)", name, c.DataDir)
			}
		}
		if noMetrics {
			s.warn("disable-metrics has no effect: /metrics is always served")
		}
	}}
}

// contentSettings are those that LMCache does not have.
func contentSettings(c *config) optionGroup {
	m := &c.Coordinator
	return optionGroup{"prefix store", []*option{
		setting(&m.TokenMemory, "token-memory", 64<<20, "", "memory for caching the token IDs of stored chunks, in "+
			"bytes. With 0, this replica discards the token IDs in incoming cache events. Drains, warm-ups, KV "+
			"events and CacheBlend need token IDs. With --enable-blend-lookup, the value also limits the blend "+
			"index, and the default is 2 GiB",
			need("0 (none) or more", func(n int64) bool { return n >= 0 })),
		setting(&m.TokenDisk, "token-disk", directory.DefaultPrefixStoreBudget, "", "disk budget for the token IDs "+
			"of stored chunks, in bytes. A chunk of 256 tokens needs 0.8 to 1.5 KiB. When the budget is reached, "+
			"new chunks are omitted from KV events and drains",
			need("at least 4194304 (4 MiB)", func(n int64) bool { return n >= 4<<20 })),
	}, func(s *settings) {
		if m.Blend && !s.given("token-memory") {
			m.TokenMemory = 2 << 30 // a chunk of 256 tokens takes 1 kB, so that the older half alone has a million
		} else if m.Blend && m.TokenMemory == 0 {
			s.fault("enable-blend-lookup needs token IDs, but token-memory is 0")
		}
	}}
}

// broker reads the address of a Kafka broker, which Kafka's own clients also take with its protocol in front and
// without a port.
func broker(text string) (string, error) {
	addr := text
	if protocol, rest, ok := strings.Cut(text, "://"); ok {
		if !strings.EqualFold(protocol, "PLAINTEXT") {
			return "", fmt.Errorf("%q, want a listener without TLS and SASL: PLAINTEXT://host:port", text)
		}
		addr = rest
	}
	if host, err := hostOf(addr); err == nil {
		addr = net.JoinHostPort(host, "9092")
	}
	return hostPort(addr)
}

// hashAlgorithm adds the seed to an algorithm that servers have from vLLM, which hashes the
// text of PYTHONHASHSEED first.
func hashAlgorithm(name string, env map[string]string) string {
	seed, set := env["PYTHONHASHSEED"]
	if !set || strings.Contains(name, "@") || oneOf(name, tokens.Blake3, "builtin") {
		return name
	}
	return name + "@seed=" + unquoted(seed)
}

// disable reads extra-config, which may leave out parts of the coordinator.
func disable(m *app.Coordinator, text string, s *settings) {
	var extra map[string]any
	if text != "" && json.Unmarshal([]byte(text), &extra) != nil {
		s.fault("extra-config is %q, want a JSON object", text)
	}
	for _, key := range sortedKeys(extra) {
		names, list := extra[key].([]any)
		switch {
		case key != "disabled_controllers":
			s.fault("extra-config has %s, but kvctrl supports only disabled_controllers and cannot run Python "+
				"controllers", key)
		case !list:
			s.fault("extra-config has disabled_controllers %v, want a list", extra[key])
		default:
			m.NoPrefetch = slices.Contains(names, any("PrefetchManager"))
			if m.NoEviction = slices.Contains(names, any("FleetEvictionController")); m.NoEviction {
				m.Eviction.Every = 0
			}
		}
	}
}

// apiKeys returns the accepted keys: those of the files, and those in the environment, where
// LMCache looks for each under two names.
func apiKeys(files []string, env map[string]string) (keys []string, err error) {
	either := func(name string) string {
		// A Secret may have a line break.
		return strings.TrimSpace(cmp.Or(env["LMCACHE_"+name], env["LMCACHE_HTTP_"+name]))
	}
	if file := either("API_KEY_FILE"); file != "" {
		files = append(slices.Clone(files), file)
	}
	for _, file := range files {
		key, err := secretIn(file)
		if err != nil {
			return nil, fmt.Errorf("api-key-file %w", err)
		}
		keys = append(keys, key)
	}
	if key := either("API_KEY"); key != "" {
		keys = append(keys, key)
	}
	return keys, nil
}
