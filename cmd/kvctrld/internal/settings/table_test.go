package settings

import (
	"bufio"
	"encoding/json"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
)

func load(t *testing.T, args, words, environ []string) (Config, error) {
	t.Helper()
	return Serve.Parse(append(append(args, "--"), words...), environ)
}

func mustLoad(t *testing.T, args, words, environ []string) Config {
	t.Helper()
	c, err := load(t, args, words, environ)
	if err != nil {
		t.Fatalf("load %q %q %q: %v", args, words, environ, err)
	}
	return c
}

func TestConfig_ExistingMemberNeedsNoJoinList(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "cluster-id"), []byte("c1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	mustLoad(t, []string{"--data-dir", dir, "--bootstrap-expect", "3"}, nil, nil)
}

func TestConfig_DefaultsAreLMCaches(t *testing.T) {
	c := mustLoad(t, nil, nil, nil)
	if c.Host != "0.0.0.0" || c.Port != 9000 || c.ReplyPort != 8400 || c.HeartbeatPort != 8082 {
		t.Errorf("host %q port %d reply %d heartbeat %d, want 0.0.0.0 9000 8400 8082", c.Host, c.Port, c.ReplyPort,
			c.HeartbeatPort)
	}
	if diff := cmp.Diff([]int{8300, 9001}, c.PullPorts); diff != "" {
		t.Errorf("pull ports (-want +got):\n%s", diff)
	}
	if c.HealthCheckInterval > 0 || c.WorkerTimeout != 300*time.Second {
		t.Errorf("health check %s, timeout %s, want off and 300s", c.HealthCheckInterval, c.WorkerTimeout)
	}
}

func TestConfig_AcceptsTheFlagsOfLMCachesController(t *testing.T) {
	c := mustLoad(t, []string{"--host", "127.0.0.1", "--port", "9100", "--monitor-ports", `{"pull":1,"reply":2}`,
		"--health-check-interval", "7", "--lmcache-worker-timeout", "20"}, nil, nil)
	if diff := cmp.Diff([]int{1}, c.PullPorts); diff != "" {
		t.Errorf("pull ports (-want +got):\n%s", diff)
	}
	if c.ReplyPort != 2 || c.HeartbeatPort != 0 || c.Port != 9100 || c.HealthCheckInterval != 7*time.Second ||
		c.WorkerTimeout != 20*time.Second {
		t.Errorf("got %+v", c)
	}
}

func TestConfig_ServeAcceptsTokenMemory(t *testing.T) {
	if c := mustLoad(t, []string{"--token-memory", "1000000000"}, nil, nil); c.Coordinator.TokenMemory != 1e9 {
		t.Errorf("%d bytes for token ids, want a billion", c.Coordinator.TokenMemory)
	}
}

func TestConfig_LMCachesKeysAlsoWorkAsFlags(t *testing.T) {
	want := mustLoad(t, nil, []string{"controller_port=9100", "health_check_interval=7", "full_sync_timeout_s=60"}, nil)
	if want.Port != 9100 || want.HealthCheckInterval != 7*time.Second || want.SyncTimeout != time.Minute {
		t.Fatalf("as words: %+v", want)
	}
	for _, args := range [][]string{
		{"--controller_port=9100", "--health_check_interval=7", "--full_sync_timeout_s=60"},
		{"--controller_port", "9100", "--health-check-interval", "7", "--full-sync-timeout", "1m"},
	} {
		if diff := cmp.Diff(want, mustLoad(t, args, []string{"extra_config={}"}, nil)); diff != "" {
			t.Errorf("%q (-word +flag):\n%s", args, diff)
		}
	}
}

func TestConfig_ArgumentsOverrideFlagsThenEnvironmentThenFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "c.yaml")
	err := os.WriteFile(file,
		[]byte("controller_port: 1\nmax-syncs: 11\nlog_level: warn\ncontroller_monitor_ports: {pull: 5, reply: 6}\n"),
		0o600)
	if err != nil {
		t.Fatal(err)
	}
	env := []string{"LMCACHE_CONTROLLER_CONTROLLER_PORT=2", "KVCTRL_MAX_SYNCS=12", "KVCTRL_ADDR=http://x"}
	for _, tt := range []struct {
		name  string
		args  []string
		words []string
		env   []string
		port  int
		syncs int
	}{
		{"file", []string{"--config", file}, nil, nil, 1, 11},
		{"environment over file", []string{"--config", file}, nil, env, 2, 12},
		{"flag over environment", []string{"--config", file, "--port", "3"}, nil, env, 3, 12},
		{"word over flag", []string{"--config", file, "--port", "3"}, []string{"controller_port=4", "max_syncs=14"},
			env, 4, 14},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := mustLoad(t, tt.args, tt.words, tt.env)
			if c.Port != tt.port || c.MaxSyncs != tt.syncs {
				t.Errorf("port %d, max-syncs %d, want %d, %d", c.Port, c.MaxSyncs, tt.port, tt.syncs)
			}
			if c.LogLevel != "warn" || c.ReplyPort != 6 {
				t.Errorf("log level %q, reply port %d, want warn and 6 from the file", c.LogLevel, c.ReplyPort)
			}
		})
	}
}

func TestConfig_ErrorNamesTheSettingAndTheExpectedValue(t *testing.T) {
	dir := t.TempDir()
	bad := filepath.Join(dir, "bad.yaml")
	if err := os.WriteFile(bad, []byte("max-sincs: 3\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	broken := filepath.Join(dir, "broken.yaml")
	if err := os.WriteFile(broken, []byte("a: [1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		name  string
		args  []string
		words []string
		env   []string
		want  string
	}{
		{"unknown key in the file", []string{"--config", bad}, nil, nil,
			`unknown setting "max-sincs" (did you mean "max-syncs"`},
		{"broken file", []string{"--config", broken}, nil, nil, "broken.yaml"},
		{"absent file", []string{"--config", filepath.Join(dir, "none")}, nil, nil, "none"},
		{"unknown word, nothing like it", nil, []string{"nonsense=1"}, nil,
			`unknown setting "nonsense"; kvctrld serve --help-all lists all settings`},
		{"unknown variable", nil, nil, []string{"KVCTRL_DATADIR=x"},
			`unknown setting "datadir" (did you mean "data-dir"`},
		{"unknown word", nil, []string{"prot=1"}, nil, `unknown setting "prot" (did you mean "port"`},
		{"word without =", nil, []string{"port"}, nil, "want key=value"},
		{"no number", nil, []string{"port=x"}, nil, `port is "x", want an integer`},
		{"port too high", []string{"--port", "70000"}, nil, nil, "port is 70000, want 0 to 65535"},
		{"ports not JSON", []string{"--monitor-ports", "x"}, nil, nil, "monitor-ports"},
		{"reply missing", []string{"--monitor-ports", `{"pull":1}`}, nil, nil, `"reply" is missing`},
		{"unknown port", []string{"--monitor-ports", `{"pull":1,"reply":2,"hart":3}`}, nil, nil, `names "hart"`},
		{"port a word", []string{"--monitor-ports", `{"pull":1,"reply":"x"}`}, nil, nil, "monitor-ports"},
		{"interval 0", []string{"--health-check-interval", "0"}, nil, nil, "health-check-interval is 0s"},
		{"timeout 0", []string{"--lmcache-worker-timeout", "0"}, nil, nil, "lmcache-worker-timeout"},
		{"peer address", []string{"--peer-addr", "x"}, nil, nil, `peer-addr is "x", want host:port`},
		{"log store", []string{"--log-store", "rocks"}, nil, nil, `log-store is "rocks", want bolt or wal`},
		{"chunk size", []string{"--chunk-size", "0"}, nil, nil, "chunk size 0: want 1 to"},
		{"chunk sizes", []string{"--chunk-sizes", "512,x"}, nil, nil, `chunk-sizes names "x", want numbers`},
		{"chunk sizes of a fixed profile", []string{"--chunk-sizes", "512", "--hash", "builtin@0"}, nil, nil,
			"2 chunk sizes with a fixed hash profile"},
		{"hash profile", []string{"--hash", "builtin"}, nil, nil, `hash profile "builtin": no root`},
		{"threshold", []string{"--full-sync-completion-threshold", "1.5"}, nil, nil,
			"full-sync-completion-threshold is 1.5"},
		{"syncs", []string{"--max-syncs", "0"}, nil, nil, "max-syncs is 0"},
		{"deadline", []string{"--worker-deadline", "1ms"}, nil, nil, "worker-deadline is 1ms"},
		{"deadline beyond sense", []string{"--worker-deadline", "2500000h"}, nil, nil,
			"worker-deadline is 2500000h0m0s, want 10ms to 24h"},
		{"deadline without end", nil, []string{"worker-deadline=inf"}, nil,
			`worker-deadline is "inf", want a duration`},
		{"seconds that overflow", []string{"--lmcache-worker-timeout", "18446744074"}, nil, nil,
			`lmcache-worker-timeout is "18446744074", want a duration`},
		{"interval that overflows", []string{"--health-check-interval", "18446744074"}, nil, nil,
			`health-check-interval is "18446744074"`},
		{"body", []string{"--max-body", "1"}, nil, nil, "max-body is 1"},
		{"level", []string{"--log-level", "loud"}, nil, nil, `log-level is "loud"`},
		{"format", []string{"--log-format", "xml"}, nil, nil, `log-format is "xml"`},
		{"join without an address", []string{"--join", "http://"}, nil, nil, `join is "http://", want a URL such as`},
		{"join with a query", []string{"--join", "http://a:1,http://b:2/?x"}, nil, nil,
			`join is "http://b:2/?x", want a URL such as`},
		{"expect without join", []string{"--bootstrap-expect", "3"}, nil, nil, "bootstrap-expect is 3 without join"},
		{"expect below 0", []string{"--join", "a:1", "--bootstrap-expect", "-1"}, nil, nil, "bootstrap-expect is -1"},
		{"a vote that is neither", nil, []string{"no-vote=maybe"}, nil, `no-vote is "maybe", want true or false`},
		{"a misspelt flag of forming", nil, []string{"boostrap-expect=3"}, nil, `did you mean "bootstrap-expect"`},
		{"advertised URL", []string{"--advertise-url", "ftp://a"}, nil, nil, `advertise-url is "ftp://a"`},
		{"peer key alone", []string{"--peer-tls-key", "k"}, nil, nil,
			`peer-tls-cert, peer-tls-key and peer-tls-ca must be set together`},
		{"key without certificate", []string{"--tls-key", "k"}, nil, nil, "tls-cert and tls-key must be set together"},
		{"CA alone", []string{"--tls-ca", "k"}, nil, nil, "without tls-cert"},
		{"unknown flag", []string{"--nope"}, nil, nil, "nope"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, err := load(t, tt.args, tt.words, tt.env)
			if err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Fatalf("error %v, want one with %q", err, tt.want)
			}
		})
	}
}

func TestConfig_IgnoresTheVariablesOfEngines(t *testing.T) {
	mustLoad(t, nil, nil, []string{"LMCACHE_CONTROLLER_PULL_URL=h:8300", "LMCACHE_CONTROLLER_REPLY_URL=h:8400",
		"LMCACHE_CONTROLLER_URL=h:9001", "LMCACHE_ENABLE_CONTROLLER=true"})
}

func TestConfig_IgnoresTheVariablesOfThePluginTheClientAndTheDrainHook(t *testing.T) {
	var environ []string
	quotedName := regexp.MustCompile(`["'](KVCTRL_[A-Z0-9_]+)["']`)
	for _, dir := range []string{"clients/lmcache-plugin/src", "clients/python/src", "deploy"} {
		err := filepath.WalkDir("../../../../"+dir, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".py" {
				return err
			}
			source, err := os.ReadFile(path)
			for _, match := range quotedName.FindAllSubmatch(source, -1) {
				environ = append(environ, string(match[1])+"=1")
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Contains(environ, "KVCTRL_SELF_TEST=1") {
		t.Fatalf("got %v, want all variables that the Python sources read", environ)
	}
	if diff := cmp.Diff(mustLoad(t, nil, nil, nil), mustLoad(t, nil, nil, environ)); diff != "" {
		t.Errorf("the variables changed the configuration (-without +with):\n%s", diff)
	}
}

func TestConfig_IgnoresKubernetesServiceLinks(t *testing.T) {
	for _, service := range []string{
		"KVCTRL", "KVCTRL_PEERS", "KVCTRL_0", "KVCTRL_FRONT", "KVCTRL_MONITOR", "LMCACHE_CONTROLLER",
		"LMCACHE_CONTROLLER_CONTROLLER", "LMCACHE_CONTROLLER_REST",
	} {
		for _, proto := range []string{"TCP", "UDP", "SCTP"} {
			url := strings.ToLower(proto) + "://10.0.0.1:9000"
			link := service + "_PORT_9000_" + proto
			c := mustLoad(t, nil, nil, []string{
				service + "_SERVICE_HOST=10.0.0.1", service + "_SERVICE_PORT=9000", service + "_SERVICE_PORT_REST=9000",
				service + "_PORT=" + url,
				link + "=" + url, link + "_PROTO=" + strings.ToLower(proto), link + "_PORT=9000",
				link + "_ADDR=10.0.0.1",
			})
			if diff := cmp.Diff(mustLoad(t, nil, nil, nil), c); diff != "" {
				t.Errorf("%s, %s: they changed something:\n%s", service, proto, diff)
			}
		}
	}
	if c := mustLoad(t, nil, nil, []string{"KVCTRL_PORT=9001"}); c.Port != 9001 {
		t.Errorf("KVCTRL_PORT=9001 gave port %d", c.Port)
	}
	if _, err := load(t, nil, nil, []string{"KVCTRL_SERVICE=x"}); err == nil {
		t.Error("KVCTRL_SERVICE was taken")
	}
}

func TestConfig_ReportsAllErrorsTogether(t *testing.T) {
	_, err := load(t, []string{"--port", "-1", "--max-syncs", "0", "--max-body", "32XB"}, []string{"prot=1"},
		[]string{"KVCTRL_NO_VOTE=maybe"})
	for _, want := range []string{"port is -1", "max-syncs is 0", "max-body is", "prot", "no-vote is"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("error %v, want %q in it", err, want)
		}
	}
}

// isMPSetting reports whether a setting of serve corresponds to a flag of `lmcache coordinator`.
func isMPSetting(name string) bool {
	return slices.Contains(optionNames(mpSettings(&Config{Config: app.Config{Controller: true}}).Options), name)
}

func TestConfig_EveryOptionFromEverySource(t *testing.T) {
	sample := map[string]string{"monitor-ports": `{"pull":1,"reply":2}`, "peer-addr": "h:1", "peer-advertise": "h:1",
		"log-store": "wal", "format-level": "1",
		"log-level": "debug", "log-format": "json", "full-sync-completion-threshold": "0.5",
		"health-check-interval": "3", "bootstrap-expect": "0", "hash": "builtin@0", "chunk-sizes": "512",
		"changes-per-second": "0.5", "raft-multiplier": "2", "in-process": "false"}
	for _, o := range Serve.Options {
		v, ok := sample[o.Name]
		if !ok {
			switch o.defaultValue.(type) {
			case int, int64:
				v = "5000000"
				if strings.HasSuffix(o.Name, "port") || o.Name == "chunk-size" {
					v = "5000"
				}
			case time.Duration:
				v = "77s"
			case bool:
				v = "true"
			default:
				v = "x"
			}
		}
		// these only go together, or with another one
		if strings.Contains(o.Name, "tls-") || o.Name == "kv-events-connect" {
			continue
		}
		if o.Name != "coordinator-port" && isMPSetting(o.Name) { // parity_test.go covers these settings.
			continue
		}
		t.Run(o.Name, func(t *testing.T) {
			byFlag := mustLoad(t, []string{"--" + o.Name + "=" + v}, nil, nil)
			byEnv := mustLoad(t, nil, nil,
				[]string{"KVCTRL_" + strings.ToUpper(strings.ReplaceAll(o.Name, "-", "_")) + "=" + v})
			byWord := mustLoad(t, nil, []string{o.Name + "=" + v}, nil)
			if diff := cmp.Diff(byFlag, byEnv); diff != "" {
				t.Errorf("environment differs from flag:\n%s", diff)
			}
			if diff := cmp.Diff(byFlag, byWord); diff != "" {
				t.Errorf("word differs from flag:\n%s", diff)
			}
			if cmp.Equal(byFlag, mustLoad(t, nil, nil, nil)) {
				t.Errorf("--%s %s changes nothing", o.Name, v)
			}
		})
	}
}

func TestConfig_OwnSeedAndPrimaryChunkSizeAreTriedFirst(t *testing.T) {
	c := mustLoad(t, []string{"--hash-seeds", "a,9", "--chunk-sizes", "512,256,16"}, []string{"chunk_size=128"},
		[]string{"PYTHONHASHSEED=77"})
	if diff := cmp.Diff([]string{"77", "a", "9"}, c.HashSeeds); diff != "" {
		t.Errorf("seeds (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff([]int{128, 512, 256, 16}, c.ChunkSizes); diff != "" {
		t.Errorf("chunk sizes (-want +got):\n%s", diff)
	}
	if c := mustLoad(t, nil, nil, []string{"PYTHONHASHSEED="}); len(c.HashSeeds) != 0 || len(c.ChunkSizes) != 1 ||
		c.ChunkSizes[0] != 256 {
		t.Errorf("without any: %q, %v", c.HashSeeds, c.ChunkSizes)
	}
}

func TestConfig_TLSFilesCanComeFromDifferentSources(t *testing.T) {
	c := mustLoad(t, []string{"--tls-cert", "a", "--tls-key", "b", "--tls-ca", "c", "--peer-tls-cert", "d"},
		[]string{"peer_tls_key=e"}, []string{"KVCTRL_PEER_TLS_CA=f"})
	got := []string{c.TLSCert, c.TLSKey, c.TLSCA, c.PeerTLS.Cert, c.PeerTLS.Key, c.PeerTLS.CA}
	if !cmp.Equal(got, []string{"a", "b", "c", "d", "e", "f"}) {
		t.Errorf("got %q", got)
	}
}

func TestConfig_JoinListIsNormalizedInEverySource(t *testing.T) {
	file := filepath.Join(t.TempDir(), "c.yaml")
	err := os.WriteFile(file, []byte("join: [a:9000, 'https://b:9001/']\nbootstrap_expect: 3\n"), 0o600)
	if err != nil {
		t.Fatal(err)
	}
	want := []string{"http://a:9000", "https://b:9001"}
	for _, c := range []Config{
		mustLoad(t, []string{"--config", file}, nil, nil),
		mustLoad(t, []string{"--join", "http://a:9000,https://b:9001", "--bootstrap-expect=3"}, nil, nil),
		mustLoad(t, nil, []string{"join=a:9000, https://b:9001"}, []string{"KVCTRL_BOOTSTRAP_EXPECT=3"}),
		mustLoad(t, nil, nil, []string{"KVCTRL_JOIN=http://a:9000/,https://b:9001", "KVCTRL_BOOTSTRAP_EXPECT=3"}),
	} {
		if diff := cmp.Diff(want, c.Join); diff != "" || c.BootstrapExpect != 3 {
			t.Errorf("expect %d, join (-want +got):\n%s", c.BootstrapExpect, diff)
		}
	}
	if c := mustLoad(t, nil, nil, nil); len(c.Join) != 0 || c.BootstrapExpect != 1 {
		t.Errorf("by default %+v", c)
	}
}

// Every setting that the first release accepted must keep its effect.
func TestConfig_AsReleased(t *testing.T) {
	f, err := os.Open("../../../../testdata/released/075946a/settings.jsonl")
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	file := filepath.Join(t.TempDir(), "c.yaml")
	plain := fieldsOf(t, mustLoad(t, nil, nil, nil))
	lines := bufio.NewScanner(f)
	for lines.Scan() {
		var c struct {
			Flag, YAML string
			Sets       map[string]any
		}
		if err := json.Unmarshal(lines.Bytes(), &c); err != nil {
			t.Fatal(err)
		}
		if c.YAML != "" {
			c.Flag = "--config=" + file
			if err := os.WriteFile(file, []byte(c.YAML), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := load(t, []string{c.Flag}, nil, nil)
		if err != nil {
			t.Errorf("%s %s: %v", c.Flag, c.YAML, err)
			continue
		}
		changed := map[string]any{}
		for name, v := range fieldsOf(t, got) {
			if name != "Warnings" && !cmp.Equal(v, plain[name]) {
				changed[name] = v
			}
		}
		if diff := cmp.Diff(c.Sets, changed); diff != "" {
			t.Errorf("%s %s (-released +now):\n%s", c.Flag, c.YAML, diff)
		}
	}
	if err := lines.Err(); err != nil {
		t.Fatal(err)
	}
}

func fieldsOf(t *testing.T, c Config) (fields map[string]any) {
	t.Helper()
	b, err := json.Marshal(c)
	if err == nil {
		err = json.Unmarshal(b, &fields)
	}
	if err != nil {
		t.Fatal(err)
	}
	return fields
}
