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
)

// sources are the inputs of kvctrld serve.
type sources struct {
	flags []string
	args  []string // positional arguments of the form key=value
	env   []string
}

func load(t *testing.T, s sources) (Config, error) {
	t.Helper()
	return Serve.Parse(slices.Concat(s.flags, []string{"--"}, s.args), s.env)
}

func mustLoad(t *testing.T, s sources) Config {
	t.Helper()
	c, err := load(t, s)
	if err != nil {
		t.Fatalf("load %+v: %v", s, err)
	}
	return c
}

func TestConfig_ExistingMemberNeedsNoJoinList(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "cluster-id"), []byte("c1\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	mustLoad(t, sources{flags: []string{"--data-dir", dir, "--bootstrap-expect", "3"}})
}

func TestConfig_DefaultPortsAreLMCaches(t *testing.T) {
	c := mustLoad(t, sources{})
	if c.Port != 9000 || c.ReplyPort != 8400 || c.HeartbeatPort != 8082 {
		t.Errorf("port %d reply %d heartbeat %d, want 9000 8400 8082", c.Port, c.ReplyPort, c.HeartbeatPort)
	}
	if diff := cmp.Diff([]int{8300, 9001}, c.PullPorts); diff != "" {
		t.Errorf("pull ports (-want +got):\n%s", diff)
	}
}

func TestConfig_WorkersExpireUnlessTurnedOff(t *testing.T) {
	if c := mustLoad(t, sources{}); c.HealthCheckInterval <= 0 || c.WorkerTimeout != 300*time.Second {
		t.Errorf("health check %s, timeout %s, want expiry after 300s", c.HealthCheckInterval, c.WorkerTimeout)
	}
	if c := mustLoad(t, sources{args: []string{"health_check_interval=-1"}}); c.HealthCheckInterval > 0 {
		t.Errorf("with -1: health check %s, want off", c.HealthCheckInterval)
	}
}

func TestConfig_AcceptsTheFlagsOfLMCachesController(t *testing.T) {
	c := mustLoad(t, sources{
		flags: []string{"--host", "127.0.0.1", "--port", "9100", "--monitor-ports", `{"pull":1,"reply":2}`,
			"--health-check-interval", "7", "--lmcache-worker-timeout", "20"},
	})
	if diff := cmp.Diff([]int{1}, c.PullPorts); diff != "" {
		t.Errorf("pull ports (-want +got):\n%s", diff)
	}
	if c.ReplyPort != 2 || c.HeartbeatPort != 0 || c.Port != 9100 || c.HealthCheckInterval != 7*time.Second ||
		c.WorkerTimeout != 20*time.Second {
		t.Errorf("got %+v", c)
	}
}

func TestConfig_ServeAcceptsTokenMemory(t *testing.T) {
	if c := mustLoad(t, sources{flags: []string{"--token-memory", "1000000000"}}); c.Coordinator.TokenMemory != 1e9 {
		t.Errorf("%d bytes for token ids, want a billion", c.Coordinator.TokenMemory)
	}
}

func TestConfig_LMCachesKeysAlsoWorkAsFlags(t *testing.T) {
	want := mustLoad(t, sources{
		args: []string{"controller_port=9100", "health_check_interval=7", "full_sync_timeout_s=60"},
	})
	if want.Port != 9100 || want.HealthCheckInterval != 7*time.Second || want.SyncTimeout != time.Minute {
		t.Fatalf("as arguments: got %+v, want port 9100, 7s and 1m", want)
	}
	for _, args := range [][]string{
		{"--controller_port=9100", "--health_check_interval=7", "--full_sync_timeout_s=60"},
		{"--controller_port", "9100", "--health-check-interval", "7", "--full-sync-timeout", "1m"},
	} {
		if diff := cmp.Diff(want, mustLoad(t, sources{flags: args, args: []string{"extra_config={}"}})); diff != "" {
			t.Errorf("%q (-argument +flag):\n%s", args, diff)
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
		name                   string
		in                     sources
		wantPort, wantMaxSyncs int
	}{
		{
			name:     "file",
			in:       sources{flags: []string{"--config", file}},
			wantPort: 1, wantMaxSyncs: 11,
		},
		{
			name:     "environment over file",
			in:       sources{flags: []string{"--config", file}, env: env},
			wantPort: 2, wantMaxSyncs: 12,
		},
		{
			name:     "flag over environment",
			in:       sources{flags: []string{"--config", file, "--port", "3"}, env: env},
			wantPort: 3, wantMaxSyncs: 12,
		},
		{
			name: "argument over flag",
			in: sources{
				flags: []string{"--config", file, "--port", "3"},
				args:  []string{"controller_port=4", "max_syncs=14"},
				env:   env,
			},
			wantPort: 4, wantMaxSyncs: 14,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			c := mustLoad(t, tt.in)
			if c.Port != tt.wantPort || c.MaxSyncs != tt.wantMaxSyncs {
				t.Errorf("port %d, max-syncs %d, want %d, %d", c.Port, c.MaxSyncs, tt.wantPort, tt.wantMaxSyncs)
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
		name string
		in   sources
		want string
	}{
		{"unknown key in the file", sources{flags: []string{"--config", bad}},
			`unknown setting "max-sincs" (did you mean "max-syncs"`},
		{"broken file", sources{flags: []string{"--config", broken}}, "broken.yaml"},
		{"absent file", sources{flags: []string{"--config", filepath.Join(dir, "none")}}, "none"},
		{"unknown argument without a similar setting", sources{args: []string{"nonsense=1"}},
			`unknown setting "nonsense"; kvctrld serve --help-all lists all settings`},
		{"unknown variable", sources{env: []string{"KVCTRL_DATADIR=x"}},
			`unknown setting "datadir" (did you mean "data-dir"`},
		{"unknown argument", sources{args: []string{"prot=1"}}, `unknown setting "prot" (did you mean "port"`},
		{"argument without =", sources{args: []string{"port"}}, "want key=value"},
		{"no number", sources{args: []string{"port=x"}}, `port is "x", want an integer`},
		{"port too high", sources{flags: []string{"--port", "70000"}}, "port is 70000, want 0 to 65535"},
		{"ports not JSON", sources{flags: []string{"--monitor-ports", "x"}}, "monitor-ports"},
		{"reply missing", sources{flags: []string{"--monitor-ports", `{"pull":1}`}}, `"reply" is missing`},
		{"unknown port", sources{flags: []string{"--monitor-ports", `{"pull":1,"reply":2,"hart":3}`}}, `names "hart"`},
		{"port is not a number", sources{flags: []string{"--monitor-ports", `{"pull":1,"reply":"x"}`}},
			"monitor-ports"},
		{"interval 0", sources{flags: []string{"--health-check-interval", "0"}}, "health-check-interval is 0s"},
		{"timeout 0", sources{flags: []string{"--lmcache-worker-timeout", "0"}}, "lmcache-worker-timeout"},
		{"peer address", sources{flags: []string{"--peer-addr", "x"}}, `peer-addr is "x", want host:port`},
		{"log store", sources{flags: []string{"--log-store", "rocks"}}, `log-store is "rocks", want bolt or wal`},
		{"chunk size", sources{flags: []string{"--chunk-size", "0"}}, "chunk size 0: want 1 to"},
		{"chunk sizes", sources{flags: []string{"--chunk-sizes", "512,x"}}, `chunk-sizes names "x", want numbers`},
		{"chunk sizes of a fixed profile", sources{flags: []string{"--chunk-sizes", "512", "--hash", "builtin@0"}},
			"2 chunk sizes with a fixed hash profile"},
		{"hash profile", sources{flags: []string{"--hash", "builtin"}}, `hash profile "builtin": no root`},
		{"threshold", sources{flags: []string{"--full-sync-completion-threshold", "1.5"}},
			"full-sync-completion-threshold is 1.5"},
		{"syncs", sources{flags: []string{"--max-syncs", "0"}}, "max-syncs is 0"},
		{"deadline", sources{flags: []string{"--worker-deadline", "1ms"}}, "worker-deadline is 1ms"},
		{"deadline too long", sources{flags: []string{"--worker-deadline", "2500000h"}},
			"worker-deadline is 2500000h0m0s, want 10ms to 24h"},
		{"infinite deadline", sources{args: []string{"worker-deadline=inf"}},
			`worker-deadline is "inf", want a duration`},
		{"seconds that overflow", sources{flags: []string{"--lmcache-worker-timeout", "18446744074"}},
			`lmcache-worker-timeout is "18446744074", want a duration`},
		{"interval that overflows", sources{flags: []string{"--health-check-interval", "18446744074"}},
			`health-check-interval is "18446744074"`},
		{"body", sources{flags: []string{"--max-body", "1"}}, "max-body is 1"},
		{"level", sources{flags: []string{"--log-level", "loud"}}, `log-level is "loud"`},
		{"format", sources{flags: []string{"--log-format", "xml"}}, `log-format is "xml"`},
		{"join without an address", sources{flags: []string{"--join", "http://"}},
			`join is "http://", want a URL such as`},
		{"join with a query", sources{flags: []string{"--join", "http://a:1,http://b:2/?x"}},
			`join is "http://b:2/?x", want a URL such as`},
		{"expect without join", sources{flags: []string{"--bootstrap-expect", "3"}},
			"bootstrap-expect is 3 without join"},
		{"expect below 0", sources{flags: []string{"--join", "a:1", "--bootstrap-expect", "-1"}},
			"bootstrap-expect is -1"},
		{"invalid boolean", sources{args: []string{"no-vote=maybe"}}, `no-vote is "maybe", want true or false`},
		{"misspelled bootstrap-expect", sources{args: []string{"boostrap-expect=3"}},
			`did you mean "bootstrap-expect"`},
		{"advertised URL", sources{flags: []string{"--advertise-url", "ftp://a"}}, `advertise-url is "ftp://a"`},
		{"peer key alone", sources{flags: []string{"--peer-tls-key", "k"}},
			`peer-tls-cert, peer-tls-key and peer-tls-ca must be set together`},
		{"key without certificate", sources{flags: []string{"--tls-key", "k"}},
			"tls-cert and tls-key must be set together"},
		{"CA alone", sources{flags: []string{"--tls-ca", "k"}}, "without tls-cert"},
		{"unknown flag", sources{flags: []string{"--nope"}}, "nope"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			_, err := load(t, tt.in)
			if err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Fatalf("got error %v, want one with %q", err, tt.want)
			}
		})
	}
}

func TestConfig_IgnoresTheVariablesOfEngines(t *testing.T) {
	mustLoad(t, sources{
		env: []string{"LMCACHE_CONTROLLER_PULL_URL=h:8300", "LMCACHE_CONTROLLER_REPLY_URL=h:8400",
			"LMCACHE_CONTROLLER_URL=h:9001", "LMCACHE_ENABLE_CONTROLLER=true"},
	})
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
	if diff := cmp.Diff(mustLoad(t, sources{}), mustLoad(t, sources{env: environ})); diff != "" {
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
			c := mustLoad(t, sources{
				env: []string{
					service + "_SERVICE_HOST=10.0.0.1", service + "_SERVICE_PORT=9000",
					service + "_SERVICE_PORT_REST=9000",
					service + "_PORT=" + url,
					link + "=" + url, link + "_PROTO=" + strings.ToLower(proto), link + "_PORT=9000",
					link + "_ADDR=10.0.0.1",
				},
			})
			if diff := cmp.Diff(mustLoad(t, sources{}), c); diff != "" {
				t.Errorf("%s, %s: the variables changed the configuration (-without +with):\n%s", service, proto, diff)
			}
		}
	}
	if c := mustLoad(t, sources{env: []string{"KVCTRL_PORT=9001"}}); c.Port != 9001 {
		t.Errorf("KVCTRL_PORT=9001 gave port %d", c.Port)
	}
	if _, err := load(t, sources{env: []string{"KVCTRL_SERVICE=x"}}); err == nil {
		t.Error("KVCTRL_SERVICE: got no error, want one")
	}
}

func TestConfig_ReportsAllErrorsTogether(t *testing.T) {
	_, err := load(t, sources{
		flags: []string{"--port", "-1", "--max-syncs", "0", "--max-body", "32XB"},
		args:  []string{"prot=1"},
		env:   []string{"KVCTRL_NO_VOTE=maybe"},
	})
	for _, want := range []string{"port is -1", "max-syncs is 0", "max-body is", "prot", "no-vote is"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got error %v, want %q in it", err, want)
		}
	}
}

// isMPSetting reports whether a setting of serve corresponds to a flag of `lmcache coordinator`.
func isMPSetting(name string) bool {
	return slices.Contains(optionNames(mpSettings(&Config{Controller: true}).Options), name)
}

// sampleValue returns a valid value for an option, which differs from its default.
func sampleValue(name string, defaultValue any) string {
	restricted := map[string]string{
		"monitor-ports": `{"pull":1,"reply":2}`, "peer-addr": "h:1", "peer-advertise": "h:1", "log-store": "wal",
		"format-level": "1", "log-level": "debug", "log-format": "json", "full-sync-completion-threshold": "0.5",
		"health-check-interval": "3", "bootstrap-expect": "0", "hash": "builtin@0", "chunk-sizes": "512",
		"changes-per-second": "0.5", "raft-multiplier": "2", "in-process": "false",
	}
	if value, ok := restricted[name]; ok {
		return value
	}
	switch defaultValue.(type) {
	case int, int64:
		if strings.HasSuffix(name, "port") || name == "chunk-size" {
			return "5000"
		}
		return "5000000"
	case time.Duration:
		return "77s"
	case bool:
		return "true"
	}
	return "x"
}

func TestConfig_EveryOptionFromEverySource(t *testing.T) {
	for _, o := range Serve.Options {
		v := sampleValue(o.Name, o.defaultValue)
		// These options are valid only in combination with others.
		if strings.Contains(o.Name, "tls-") || oneOf(o.Name, "kv-events-connect", "token-file") {
			continue
		}
		if o.Name != "coordinator-port" && isMPSetting(o.Name) { // parity_test.go covers these settings.
			continue
		}
		t.Run(o.Name, func(t *testing.T) {
			byFlag := mustLoad(t, sources{flags: []string{"--" + o.Name + "=" + v}})
			byEnv := mustLoad(t, sources{
				env: []string{"KVCTRL_" + strings.ToUpper(strings.ReplaceAll(o.Name, "-", "_")) + "=" + v},
			})
			byArgument := mustLoad(t, sources{args: []string{o.Name + "=" + v}})
			if diff := cmp.Diff(byFlag, byEnv); diff != "" {
				t.Errorf("environment differs from flag:\n%s", diff)
			}
			if diff := cmp.Diff(byFlag, byArgument); diff != "" {
				t.Errorf("argument differs from flag:\n%s", diff)
			}
			if cmp.Equal(byFlag, mustLoad(t, sources{})) {
				t.Errorf("--%s %s changes nothing", o.Name, v)
			}
		})
	}
}

func TestConfig_OwnSeedAndPrimaryChunkSizeAreTriedFirst(t *testing.T) {
	c := mustLoad(t, sources{
		flags: []string{"--hash-seeds", "a,9", "--chunk-sizes", "512,256,16"},
		args:  []string{"chunk_size=128"},
		env:   []string{"PYTHONHASHSEED=77"},
	})
	if diff := cmp.Diff([]string{"77", "a", "9"}, c.HashSeeds); diff != "" {
		t.Errorf("seeds (-want +got):\n%s", diff)
	}
	if diff := cmp.Diff([]int{128, 512, 256, 16}, c.ChunkSizes); diff != "" {
		t.Errorf("chunk sizes (-want +got):\n%s", diff)
	}
	if c := mustLoad(t, sources{env: []string{"PYTHONHASHSEED="}}); len(c.HashSeeds) != 0 || len(c.ChunkSizes) != 1 ||
		c.ChunkSizes[0] != 256 {
		t.Errorf("by default: got the seeds %q and chunk sizes %v, want none and 256", c.HashSeeds, c.ChunkSizes)
	}
}

func TestConfig_TLSFilesCanComeFromDifferentSources(t *testing.T) {
	c := mustLoad(t, sources{
		flags: []string{"--tls-cert", "a", "--tls-key", "b", "--tls-ca", "c", "--peer-tls-cert", "d"},
		args:  []string{"peer_tls_key=e"},
		env:   []string{"KVCTRL_PEER_TLS_CA=f"},
	})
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
		mustLoad(t, sources{flags: []string{"--config", file}}),
		mustLoad(t, sources{flags: []string{"--join", "http://a:9000,https://b:9001", "--bootstrap-expect=3"}}),
		mustLoad(t, sources{args: []string{"join=a:9000, https://b:9001"}, env: []string{"KVCTRL_BOOTSTRAP_EXPECT=3"}}),
		mustLoad(t, sources{env: []string{"KVCTRL_JOIN=http://a:9000/,https://b:9001", "KVCTRL_BOOTSTRAP_EXPECT=3"}}),
	} {
		if diff := cmp.Diff(want, c.Join); diff != "" || c.BootstrapExpect != 3 {
			t.Errorf("got bootstrap-expect %d, want 3; join (-want +got):\n%s", c.BootstrapExpect, diff)
		}
	}
	if c := mustLoad(t, sources{}); len(c.Join) != 0 || c.BootstrapExpect != 1 {
		t.Errorf("by default: got %+v, want no join list, and 1 expected replica", c)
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
	const releasedHost = "0.0.0.0" // The recordings list the differences from this default.
	defaults := fieldsOf(t, mustLoad(t, sources{flags: []string{"--host=" + releasedHost}}))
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
		got, err := load(t, sources{flags: []string{c.Flag}})
		if err != nil {
			t.Errorf("%s %s: %v", c.Flag, c.YAML, err)
			continue
		}
		if got.HostIsPeerHost {
			got.Host, got.HostIsPeerHost = releasedHost, false
		}
		if strings.Contains(c.YAML, `health-check-interval: "-1"`) { // This was the default, so it is not recorded.
			c.Sets["HealthCheckInterval"] = float64(-time.Second)
		}
		changed := map[string]any{}
		for name, v := range fieldsOf(t, got) {
			if name != "Warnings" && !cmp.Equal(v, defaults[name]) {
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
