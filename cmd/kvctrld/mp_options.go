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
		Short: "run a replica for MP servers only, in place of `lmcache coordinator`",
		Long: "Runs a replica until SIGTERM or SIGINT; without flags, it is a cluster of one. It takes the flags of\n" +
			"`lmcache coordinator`. Every flag is also a key of the YAML file (--config) and an environment\n" +
			"variable (KVCTRL_ and the name in capitals).",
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
		setting(&host, "host", "0.0.0.0", "", "address to listen on", listenHost),
		setting(&port, "port", 9300, "", "port to listen on", portNumber),
		setting(&m.Timeout, "instance-timeout", 30*time.Second, "", "silence after which an MP server expires",
			positive),
		setting(&m.CheckInterval, "health-check-interval", 10*time.Second, "",
			"time between checks for silent MP servers; 0 for none, so that none expires", orOff),
		setting(&size, "chunk-size", 256, "", "if given: the smallest chunk size that the fleet may agree on. "+
			"The first engine decides; kvctrld chunk-size changes it", between(1, directory.MaxChunkSize)),
		setting(&files, "api-key-file", nil, "http-api-key-file", "file with an API key that clients may present; "+
			"may be repeated. LMCACHE_API_KEY_FILE and LMCACHE_API_KEY add one each"),
		setting(&m.KeepAlive, "timeout-keep-alive", 10*time.Second, "",
			"shortest time that idle connections stay open", positive),
		setting(&m.Files.Checkpoint, "checkpoint-path", "", "", "checkpoint of LMCache's own coordinator, "+
			"which a new cluster starts with. It is never written: the state is in the data directory"),
		setting(&checkpoints, "checkpoint-interval", 60*time.Second, "",
			"no effect: every change is on disk before it is answered"),
		setting(&m.Files.Metadata, "metadata-path", "", "", "quotas and pins of LMCache's own coordinator, "+
			"which a new cluster starts with. It is never written, either"),
		setting(&extra, "extra-config", "{}", "", "JSON; disabled_controllers may name FleetEvictionController (no "+
			"quotas, pins and deletes) and PrefetchManager. There are no Python controllers here to load or configure"),

		setting(&m.Eviction.Every, "eviction-check-interval", 5*time.Second, "",
			"time between looks for tenants that are over their quota; 0 for none, so that nothing is evicted", orOff),
		setting(&m.Eviction.Ratio, "eviction-ratio", 0.2, "",
			"how much of such a tenant's keys is evicted at a time, from 0 to 1", between(0.0, 1)),
		setting(&m.Eviction.Watermark, "trigger-watermark", 1, "",
			"the part of its quota from which on a tenant is over it, up to 1", share),
		setting(&m.LeaseShare, "lease-share", 0.5, "",
			"the part of its quota that a tenant's leases (kvctrld pin --for) may take", share),
		setting(&algorithm, "hash-algorithm", tokens.Blake3, "", "how MP servers hash chunks; builtin: those "+
			"without vLLM. For sha256, sha256_cbor, xxhash and xxhash_cbor, PYTHONHASHSEED has to be theirs, too"),
		setting(&m.Blend, "enable-blend-lookup", false, "", "answer MP servers with CacheBlend, "+
			"which ask for stored chunks anywhere in a prompt. All replicas need it"),
		setting(&m.BlendStride, "blend-probe-stride", 1, "",
			"distance of the positions of a prompt where those are looked for; 1 finds all", atLeast(1)),
		setting(&noMetrics, "disable-metrics", false, "", "no effect: /metrics costs nothing unless it is read"),
		setting(&otlp, "otlp-endpoint", "", "", notYet,
			func(text string) (string, error) { return "", fmt.Errorf("%q, which is %s", text, notYet) }),
		setting(&transport, "event-transport", "http", "", "where the events of MP servers come from: http (POST "+
			"/events) or kafka. The same for every replica, because the leader reads for all", choice("http", "kafka")),
		setting(&brokers, "kafka-bootstrap-servers", "", "",
			"some of Kafka's brokers, host:port, with commas; required with event-transport kafka"),
		setting(&topic, "kafka-topic", "lmcache-cache-events", "", "topic that MP servers write to"),
		setting(&group, "kafka-group-id", "lmcache-coordinator", "",
			"client id that the brokers see. There is no consumer group: the position is in the replicated log"),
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
				s.warn("%s is never written: the state is in the data directory (%s) of every replica", name, c.DataDir)
			}
		}
		if noMetrics {
			s.warn("disable-metrics has no effect: /metrics is there, and costs nothing unless it is read")
		}
	}}
}

// notYet marks settings that only have their default so far.
const notYet = "not yet available"

// contentSettings are those that LMCache does not have.
func contentSettings(c *config) optionGroup {
	m := &c.Coordinator
	return optionGroup{"token ids", []*option{
		setting(&m.TokenMemory, "token-memory", 64<<20, "", "bytes for the token ids that MP servers report with "+
			"their chunks. kv-events-map and CacheBlend need them; those neither stored nor read for longest "+
			"go first, and 0 keeps none. With kvctrld coordinator --enable-blend-lookup, the default is 2 GiB",
			need("0 (none) or more", func(n int64) bool { return n >= 0 })),
	}, func(s *settings) {
		if m.Blend && !s.given("token-memory") {
			m.TokenMemory = 2 << 30 // a chunk of 256 tokens takes 1 kB, so that the older half alone has a million
		} else if m.Blend && m.TokenMemory == 0 {
			s.fault("enable-blend-lookup needs token ids, and token-memory is 0")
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
			s.fault("extra-config has %s, which is for Python controllers: they cannot run here", key)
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
