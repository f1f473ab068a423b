package settings

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/prefixstore"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/tokens"
)

// This file has the settings for MP servers. Both kvctrld serve and kvctrld coordinator accept them.

// defaultMPPort is the port of LMCache's coordinator.
const defaultMPPort = 9300

// mpNamesInServe maps a setting of kvctrld coordinator to its name in kvctrld serve, where the original name is a
// setting for in-process engines. All other settings have the same name in both commands.
var mpNamesInServe = map[string]string{
	"port":                  "coordinator-port",
	"health-check-interval": "mp-health-check-interval",
	"chunk-size":            "mp-chunk-size",
}

// mpName returns the name that the running command uses for a setting of kvctrld coordinator.
func (c *Config) mpName(name string) string {
	if c.Controller {
		return cmp.Or(mpNamesInServe[name], name)
	}
	return name
}

// mpSettings returns one setting for each flag of `lmcache coordinator`, with LMCache's default, and kvctrl's own.
func mpSettings(c *Config) Group {
	var (
		mp                 = &c.Coordinator
		port, chunkSize    int
		keyFiles           []string
		algorithm          string
		extraConfig        string
		transport, brokers string
		kafka              coordinator.Kafka
		limits             []string
		policy             l2policy.Policy

		// These settings exist only for compatibility with LMCache.
		checkpointInterval     time.Duration
		disableMetrics         bool
		otlpEndpoint           string
		httpLogLevel           string
		accessLog, noAccessLog bool
		publicPaths            []string
		noPublicPaths          bool
	)
	nonNegative := satisfies("0 (off) or more", func(d time.Duration) bool { return d >= 0 })
	positive := satisfies("more than 0", func(d time.Duration) bool { return d > 0 })
	fraction := satisfies("more than 0 and at most 1", func(v float64) bool { return v > 0 && v <= 1 })

	var listener []*Option
	if c.Controller { // In serve, both REST ports use the --host of listenSettings.
		listener = []*Option{
			setting(&port, c.mpName("port"), 0, "",
				"additional REST port for MP servers, usually 9300 (default: off)", portNumber),
		}
	} else {
		listener = []*Option{
			hostSetting(c, "", "the REST API"),
			setting(&port, "port", defaultMPPort, "", "port of the REST API and the web UI", portNumber),
		}
	}

	extraConfigOption := setting(&extraConfig, "extra-config", "{}", "",
		"additional settings, as a JSON object. disabled_controllers can list "+
			"FleetEvictionController (disables quotas, pins and deletes) and PrefetchManager (disables prefetches). "+
			"token_delete_optional_tags is the default of a delete's optional_tags; use the same on all replicas")
	// lmcache_controller accepts and ignores any extra_config, so an existing configuration of serve may contain one.
	extraConfigOption.strictOnlyAsFlag = c.Controller

	options := []*Option{
		setting(&mp.Timeout, "instance-timeout", 30*time.Second, "",
			"time without a heartbeat after which an MP server expires; three times as long while its HTTP port "+
				"still responds",
			positive),
		setting(&mp.CheckInterval, c.mpName("health-check-interval"), 10*time.Second, "",
			"interval between checks for expired MP servers; 0 disables expiry", nonNegative),
		setting(&chunkSize, c.mpName("chunk-size"), 256, "",
			"minimum chunk size of MP servers in tokens, enforced only if you set this flag. The first engine to "+
				"start sets the fleet's chunk size, and kvctrld chunk-size changes that size",
			between(1, directory.MaxChunkSize)),
		setting(&keyFiles, "api-key-file", nil, "http-api-key-file", "file with an API key that clients can "+
			"authenticate with; repeatable. LMCACHE_API_KEY_FILE and LMCACHE_API_KEY each add one more key"),
		setting(&mp.KeepAlive, "timeout-keep-alive", 10*time.Second, "",
			"minimum time that idle connections to the port for MP servers stay open", positive),
		setting(&mp.Files.Checkpoint, "checkpoint-path", "", "",
			"checkpoint file of LMCache's coordinator to import into a new cluster. kvctrl never writes this file"),
		setting(&checkpointInterval, "checkpoint-interval", 60*time.Second, "",
			"ignored; accepted for compatibility with LMCache. kvctrl persists every write before it responds"),
		setting(&mp.Files.Metadata, "metadata-path", "", "", "metadata file of LMCache's coordinator, with quotas and "+
			"pins to import into a new cluster. kvctrl never writes this file"),
		extraConfigOption,

		setting(&mp.Eviction.Interval, "eviction-check-interval", 5*time.Second, "",
			"interval between checks for tenants over their quota and for idle chunks; 0 disables eviction",
			nonNegative),
		setting(&mp.Eviction.Ratio, "eviction-ratio", 0.2, "",
			"fraction of an over-quota tenant's keys to evict in each round, from 0 to 1", between(0.0, 1)),
		setting(&mp.Eviction.Watermark, "trigger-watermark", 1, "",
			"fraction of a tenant's quota at which eviction starts, up to 1", fraction),
		setting(&limits, "l2-limit", nil, "", "limit of each L2 pool, as [POOLS=]SIZE; repeatable. A pool is one "+
			"server's disk or one shared store, and POOLS is an adapter type, a pool's name or a pattern, such as "+
			"s3, mp-1/fs or gpu-*/fs. The size \"declared\" is 90% of the capacity that the MP server declares. Use "+
			"the same value on all replicas (default: no limit)"),
		maxIdleSetting(&policy.MaxIdle),
		setting(&policy.Unserved, "l2-evict-unserved", nil, "", "model whose L2 chunks may be evicted although this "+
			"fleet has never served it, or a pattern such as *; repeatable. Such chunks may belong to another "+
			"fleet. Use the same value on all replicas (default: none)"),
		setting(&mp.LeaseShare, "lease-share", 0.5, "",
			"fraction of a tenant's quota that its leases (pins with a TTL) may use", fraction),
		setting(&algorithm, "hash-algorithm", tokens.Blake3, "", "chunk hash algorithm of the MP servers; use "+
			"builtin for servers without vLLM. For sha256, sha256_cbor, xxhash and xxhash_cbor, set PYTHONHASHSEED "+
			"to the servers' value"),
		setting(&mp.Blend, "enable-blend-lookup", false, "",
			"serve CacheBlend lookups, which find stored chunks at any position in a prompt. Set this flag on all "+
				"replicas"),
		setting(&mp.BlendStride, "blend-probe-stride", 1, "",
			"step in tokens between the prompt positions that a CacheBlend lookup checks; 1 checks every "+
				"position", atLeast(1)),
		setting(&mp.ScrapeServers, "scrape-servers", true, "",
			"read the MP servers' metrics, for the served hit rate, the recomputed share and failing L2 stores. Use "+
				"the same value on all replicas"),
		setting(&disableMetrics, "disable-metrics", false, "",
			"ignored; accepted for compatibility with LMCache. /metrics is always served"),
		setting(&otlpEndpoint, "otlp-endpoint", "", "",
			"not supported: kvctrl does not export OpenTelemetry data",
			func(text string) (string, error) { return "", fmt.Errorf("%q, but OTLP export is not supported", text) }),
		setting(&httpLogLevel, "http-log-level", "info", "", "ignored; accepted for compatibility with LMCache. See "+
			"--log-level", Choice("critical", "error", "warning", "info", "debug", "trace")),
		setting(&accessLog, "http-access-log", false, "", "ignored; accepted for compatibility with LMCache"),
		setting(&noAccessLog, "no-http-access-log", false, "", "ignored; accepted for compatibility with LMCache"),
		setting(&publicPaths, "public-endpoint", nil, "", "accepted for compatibility with LMCache, but only for the "+
			"paths that always need no token: the health checks and /metrics", values.Each(publicPath)),
		setting(&noPublicPaths, "no-public-endpoints", false, "",
			"not supported: the health checks and /metrics always need no token"),
		setting(&transport, "event-transport", "http", "", "transport for cache events from MP servers: http or "+
			"kafka. Use the same value on all replicas", Choice("http", "kafka")),
		setting(&brokers, "kafka-bootstrap-servers", "", "",
			"comma-separated host:port addresses of Kafka brokers; required with --event-transport kafka"),
		setting(&kafka.Topic, "kafka-topic", "lmcache-cache-events", "",
			"Kafka topic that MP servers publish cache events to"),
		setting(&kafka.Name, "kafka-group-id", "lmcache-coordinator", "",
			"Kafka client ID. kvctrl uses no consumer group and stores its offsets in the Raft log"),
	}

	return Group{Title: "MP servers", Options: slices.Concat(listener, options), finish: func(s *loadState) {
		if c.Controller && !c.InProcess && !s.isSet(c.mpName("port")) {
			port = defaultMPPort
		}
		if !c.Controller || port != 0 {
			mp.Addr = ":" + strconv.Itoa(port) // setListenHost adds the host.
		}
		level, err := ParseLogLevel(s.environ["LMCACHE_LOG_LEVEL"])
		if err == nil && !c.Controller && !s.isSet("log-level") {
			c.LogLevel = level
		}
		if s.isSet(c.mpName("chunk-size")) {
			mp.ChunkSize = int64(chunkSize)
		}
		if transport == "kafka" {
			kafka.Servers = kafkaBrokers(s, brokers)
			mp.Kafka = kafka
		}
		loadAPIKeys(s, mp, keyFiles)
		mp.HashAlgorithm = seededHashAlgorithm(algorithm, s.environ)
		if _, err := tokens.New(mp.HashAlgorithm, max(chunkSize, 1)); err != nil {
			s.errorf("hash-algorithm: %w", err)
		}
		for _, err := range applyExtraConfig(mp, extraConfig) {
			s.invalid(extraConfigOption, err)
		}
		loadL2Policy(s, mp, policy, limits)
		checkImportPath(s, c, "checkpoint-path", mp.Files.Checkpoint)
		checkImportPath(s, c, "metadata-path", mp.Files.Metadata)
		if disableMetrics {
			s.warnf("disable-metrics has no effect: /metrics is always served")
		}
		if noPublicPaths {
			s.errorf("no-public-endpoints is not supported: %s; restrict them in a proxy", alwaysPublic)
		}
		if mp.Addr == "" {
			warnWithoutMPPort(s, options)
		}
	}}
}

const alwaysPublic = "/healthz, /readyz, /servingz and /metrics always need no token"

// publicPath checks a value of --public-endpoint.
func publicPath(path string) (string, error) {
	if !oneOf(path, "/healthz", "/readyz", "/servingz", "/metrics") {
		return "", fmt.Errorf("%q, but only %s; give the client a token with the role read", path, alwaysPublic)
	}
	return path, nil
}

// warnWithoutMPPort warns about the MP settings of a replica that does not listen for MP servers. They are not errors,
// because the replica uses them when it leads a cluster in which other replicas serve MP servers.
func warnWithoutMPPort(s *loadState, options []*Option) {
	var names []string
	for _, o := range options {
		// An extra_config that is not a flag is probably meant for lmcache_controller.
		forController := o.strictOnlyAsFlag && s.sources[o.Name] != sourceFlag
		if s.isSet(o.Name) && !forController {
			names = append(names, o.Name)
		}
	}
	if len(names) > 0 {
		s.warnf("settings for MP servers are set (%s), but this replica does not serve MP servers: add "+
			"--coordinator-port 9300", strings.Join(names, ", "))
	}
}

// checkImportPath reports the effect of a setting that names a file of LMCache's coordinator.
func checkImportPath(s *loadState, c *Config, name, path string) {
	switch {
	case path == "":
	case c.Coordinator.Addr == "":
		// Only a new cluster imports the file, so starting without the import would lose its contents.
		s.errorf("%s needs --coordinator-port: only a replica that serves MP servers imports the file", name)
	default:
		s.warnf("%s is only imported and never written: each replica keeps its state in the data directory (%s)",
			name, c.DataDir)
	}
}

// prefixStoreSettings returns the memory and disk budgets for the token IDs of stored chunks.
func prefixStoreSettings(c *Config) Group {
	mp := &c.Coordinator
	return Group{Title: "prefix store", Options: []*Option{
		setting(&mp.TokenMemory, "token-memory", 64<<20, "", "memory for caching the token IDs of stored chunks, in "+
			"bytes. With 0, this replica discards the token IDs in incoming cache events. Drains, warm-ups, KV "+
			"events and CacheBlend need token IDs. With --enable-blend-lookup, the value also limits the blend "+
			"index, and the default is 2 GiB",
			satisfies("0 (none) or more", func(n int64) bool { return n >= 0 })),
		setting(&mp.TokenDisk, "token-disk", prefixstore.DefaultBudget, "", "disk budget for the token IDs "+
			"of stored chunks, in bytes. A chunk of 256 tokens needs 0.8 to 1.5 KiB. When the budget is reached, "+
			"new chunks are omitted from KV events and drains",
			satisfies("at least 4194304 (4 MiB)", func(n int64) bool { return n >= 4<<20 })),
	}, finish: func(s *loadState) {
		if mp.Blend && !s.isSet("token-memory") {
			mp.TokenMemory = 2 << 30 // At 1 kB per chunk, each half of the cache holds one million chunks.
		} else if mp.Blend && mp.TokenMemory == 0 {
			s.errorf("enable-blend-lookup needs token IDs, but token-memory is 0")
		}
	}}
}

// kafkaBrokers returns the host:port addresses in the value of --kafka-bootstrap-servers.
func kafkaBrokers(s *loadState, list string) []string {
	brokers, err := values.Each(kafkaBroker)(values.ParseList(list))
	if err != nil {
		s.errorf("kafka-bootstrap-servers has %w", err)
	} else if brokers == nil {
		s.errorf("event-transport kafka needs kafka-bootstrap-servers")
	}
	return brokers
}

// kafkaBroker converts the address of a broker to host:port. Like Kafka's own clients, it accepts the prefix
// PLAINTEXT:// and an address without a port.
func kafkaBroker(text string) (string, error) {
	addr := text
	if protocol, rest, ok := strings.Cut(text, "://"); ok {
		if !strings.EqualFold(protocol, "PLAINTEXT") {
			return "", fmt.Errorf("%q, want a listener without TLS and SASL: PLAINTEXT://host:port", text)
		}
		addr = rest
	}
	if host, err := values.ParseHost(addr); err == nil {
		addr = net.JoinHostPort(host, "9092")
	}
	return values.ParseHostPort(addr)
}

// seededHashAlgorithm returns the name of a hash algorithm as tokens.New expects it. The algorithms that MP servers
// import from vLLM start the hash chain with PYTHONHASHSEED, so the seed becomes part of their name.
func seededHashAlgorithm(name string, env map[string]string) string {
	seed, set := env["PYTHONHASHSEED"]
	if !set || strings.Contains(name, "@") || oneOf(name, tokens.Blake3, "builtin") {
		return name
	}
	return name + "@seed=" + values.Unquote(seed)
}

// applyExtraConfig applies the JSON value of --extra-config. It returns one error for each part of the value that
// kvctrl does not support.
func applyExtraConfig(mp *coordinator.Coordinator, text string) []error {
	var extra map[string]any
	if text != "" && json.Unmarshal([]byte(text), &extra) != nil {
		return []error{fmt.Errorf("extra-config is %q, want a JSON object", text)}
	}
	var errs []error
	for _, key := range sortedKeys(extra) {
		list, isList := extra[key].([]any)
		switch {
		case key != "disabled_controllers" && key != "token_delete_optional_tags":
			errs = append(errs, fmt.Errorf("extra-config has %s, but kvctrl supports only disabled_controllers and "+
				"token_delete_optional_tags, and cannot run Python controllers", key))
		case !isList:
			errs = append(errs, fmt.Errorf("extra-config has %s %v, want a list", key, extra[key]))
		case key == "disabled_controllers":
			mp.NoPrefetch = slices.Contains(list, any("PrefetchManager"))
			mp.NoEviction = slices.Contains(list, any("FleetEvictionController"))
		default:
			mp.OptionalTags = make([]string, len(list))
			for i, element := range list {
				mp.OptionalTags[i], _ = element.(string)
			}
			if slices.Contains(mp.OptionalTags, "") {
				errs = append(errs, fmt.Errorf("extra-config has %s %v, want a list of tag names", key, list))
			}
		}
	}
	if mp.NoEviction {
		mp.Eviction.Interval = 0
	}
	return errs
}

// loadAPIKeys sets mp.Keys from the key files and the environment.
func loadAPIKeys(s *loadState, mp *coordinator.Coordinator, files []string) {
	keys, err := APIKeys(files, s.environ)
	switch {
	case err == nil:
		mp.Keys = keys
	case mp.Addr == "" && len(files) == 0:
		// The variable may be meant for another process that shares the environment.
		s.warnf("requests to MP servers will have no API key: %v", err)
	default:
		s.errorf("%w", err)
	}
}

// APIKeys returns the API keys in the files, followed by those that LMCache's environment variables specify.
func APIKeys(files []string, env map[string]string) ([]string, error) {
	// LMCache accepts two names for each variable. A value from a Kubernetes Secret may end with a newline.
	variable := func(suffix string) string {
		return strings.TrimSpace(cmp.Or(env["LMCACHE_"+suffix], env["LMCACHE_HTTP_"+suffix]))
	}
	if file := variable("API_KEY_FILE"); file != "" {
		files = append(slices.Clone(files), file)
	}
	var keys []string
	for _, file := range files {
		key, err := values.ReadSecret(file)
		if err != nil {
			return nil, fmt.Errorf("api-key-file %w", err)
		}
		keys = append(keys, key)
	}
	if key := variable("API_KEY"); key != "" {
		keys = append(keys, key)
	}
	return keys, nil
}
