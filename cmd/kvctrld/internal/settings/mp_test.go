package settings

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/coordinator/servers"
)

func loadCoordinator(t *testing.T, environ []string, args ...string) (Config, error) {
	t.Helper()
	return Coordinator.Parse(args, environ)
}

// matchesError reports whether the message of err contains want. If want is empty, it reports whether err is nil.
func matchesError(err error, want string) bool {
	if want == "" {
		return err == nil
	}
	return err != nil && strings.Contains(err.Error(), want)
}

func TestCoordinator_AcceptsEveryFlagOfLMCacheWithItsDefault(t *testing.T) {
	plain, err := loadCoordinator(t, nil)
	if err != nil {
		t.Fatal(err)
	}
	c := plain.Coordinator
	if plain.Controller || c.Addr != "127.0.0.1:9300" || c.Timeout != 30*time.Second ||
		c.CheckInterval != 10*time.Second || c.ChunkSize != 0 {
		t.Errorf("got defaults %+v, want those of LMCache", plain)
	}
	const everyFlag = `--host 127.0.0.1 --port 9300 --instance-timeout 30 --health-check-interval 10.0
		--eviction-check-interval 5 --eviction-ratio 0.2 --trigger-watermark 1.0
		--chunk-size 256 --hash-algorithm blake3 --blend-probe-stride 1
		--checkpoint-interval 60 --timeout-keep-alive 10
		--event-transport http --kafka-bootstrap-servers k:9092 --kafka-topic lmcache-cache-events
		--kafka-group-id lmcache-coordinator --extra-config {}`
	explicit, err := loadCoordinator(t, nil, strings.Fields(everyFlag)...)
	if explicit.Coordinator.ChunkSize != 256 { // An explicit chunk size is enforced as the minimum.
		t.Errorf("got chunk size %d, want 256", explicit.Coordinator.ChunkSize)
	}
	explicit.Coordinator.ChunkSize = 0
	explicit.HostIsPeerHost = true
	if diff := cmp.Diff(plain, explicit); err != nil || diff != "" {
		t.Errorf("with every flag: got error %v and this difference from the defaults:\n%s", err, diff)
	}
	short, err := loadCoordinator(t, nil, "--inst", "7", "--health", "0")
	if err != nil || short.Coordinator.Timeout != 7*time.Second || short.Coordinator.CheckInterval != 0 {
		t.Errorf("abbreviated flags: got %+v and error %v, want a timeout of 7s and no checks", short.Coordinator, err)
	}
}

func TestCoordinator_RejectsInvalidAndUnsupportedValues(t *testing.T) {
	emptyFile := filepath.Join(t.TempDir(), "empty")
	if err := os.WriteFile(emptyFile, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	yaml := filepath.Join(t.TempDir(), "settings.yaml")
	if err := os.WriteFile(yaml, []byte("extra-config:\n  controller_packages: [a]\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	// An empty message means that the arguments are valid.
	for args, want := range map[string]string{
		"--event-transport kafka":                              "needs kafka-bootstrap-servers",
		"--event-transport mqtt":                               "want http or kafka",
		"--enable-blend-lookup":                                "",
		"--enable-blend-lookup --token-memory 0":               "token-memory is 0",
		"--blend-probe-stride 0":                               "at least 1",
		"--eviction-ratio 1.5":                                 "0 to 1",
		"--eviction-check-interval -1":                         "0 (off)",
		"--trigger-watermark 0":                                "more than 0",
		`--extra-config {"disabled_controllers":"a"}`:          "want a list",
		"--hash-algorithm sha256_cbor":                         "no seed",
		"--no-public-endpoints":                                "always need no token",
		"--public-endpoint /healthz --public-endpoint /status": "the role read",
		`--extra-config {"token_delete_optional_tags":[1]}`:    "a list of tag names",
		"--otlp-endpoint http://127.0.0.1:1":                   "not supported",
		`--extra-config {"controller_packages":["a"]}`:         "controller_packages",
		"--config " + yaml:                                     "controller_packages",
		`--extra-config {"disabled_controllers":["a"]}`:        "",
		"--extra-config [1]":                                   "JSON object",
		"--instance-timeout 0":                                 "more than 0",
		"--health-check-interval -1":                           "0 (off)",
		"--chunk-size 0":                                       "want 1 to",
		"--port 70000":                                         "0 to 65535",
		"--host http://a":                                      "without scheme or port",
		"--monitor-port 1":                                     "unknown flag",
		"--api-key-file " + emptyFile:                          "a single line",
	} {
		_, err := loadCoordinator(t, nil, strings.Fields(args)...)
		if !matchesError(err, want) {
			t.Errorf("%s: got error %v, want %q", args, err, want)
		}
	}
}

func TestCoordinator_EvictionIsConfigurableAndCanBeDisabled(t *testing.T) {
	c, err := loadCoordinator(t, nil, "--eviction-ratio", "0.5", "--trigger-watermark", "0.9",
		"--eviction-check-interval", "7")
	want := (servers.Eviction{Interval: 7 * time.Second, Ratio: 0.5, Watermark: 0.9})
	if err != nil || c.Coordinator.Eviction != want {
		t.Errorf("got %+v and error %v, want %+v", c.Coordinator.Eviction, err, want)
	}
	c, err = loadCoordinator(t, nil, "--extra-config", `{"disabled_controllers":["FleetEvictionController"]}`)
	if err != nil || !c.Coordinator.NoEviction || c.Coordinator.NoPrefetch || c.Coordinator.Eviction.Interval != 0 {
		t.Errorf("got %+v and error %v, want only eviction disabled", c.Coordinator, err)
	}
}

func TestCoordinator_ReadsLMCachesEnvironmentVariables(t *testing.T) {
	file := func(name, text string) string {
		path := filepath.Join(t.TempDir(), name)
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return path
	}
	environ := []string{
		"LMCACHE_HTTP_API_KEY=old", // LMCACHE_API_KEY takes precedence.
		"LMCACHE_API_KEY=third",
		"LMCACHE_HTTP_API_KEY_FILE=" + file("b", "second"),
		"LMCACHE_LOG_LEVEL=WARNING",
		"LMCACHE_CONTROLLER_PORT=1",
		"KVCTRL_INSTANCE_TIMEOUT=9",
		"KVCTRL_JOIN=h:9300",
		"PYTHONHASHSEED=77",
	}
	c, err := loadCoordinator(t, environ, "--http-api-key-file", file("a", "first\n"))
	if want := []string{"first", "second", "third"}; err != nil || !slices.Equal(c.Coordinator.Keys, want) {
		t.Errorf("keys %q, %v, want %q", c.Coordinator.Keys, err, want)
	}
	if !slices.Equal(c.HashSeeds, []string{"77"}) { // for the engines' plane, if this replica leads
		t.Errorf("got hash seeds %q, want 77", c.HashSeeds)
	}
	if c.LogLevel != "warn" || c.Coordinator.Timeout != 9*time.Second ||
		!slices.Equal(c.Join, []string{"http://h:9300"}) {
		t.Errorf("level %s, timeout %s, join %q", c.LogLevel, c.Coordinator.Timeout, c.Join)
	}
}
