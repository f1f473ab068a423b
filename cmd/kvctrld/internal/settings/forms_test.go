package settings

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestConfig_EquivalentFormsGiveTheSameValueInEverySource(t *testing.T) {
	for _, tt := range []struct {
		name, canonical string
		forms           []string
		yaml            []string // forms that only YAML has
	}{
		{
			name:      "hash-seeds",
			canonical: "7,4711",
			forms: []string{"7, 4711", " 7 ,4711, ", "7,,4711", "'7', '4711'", `"7","4711"`, `"7, 4711"`,
				"[7, 4711]", `["7", "4711"]`, "7 4711", "7\n4711\n"},
			yaml: []string{"[7, 4711]", "\n- 7\n- '4711'", "[7, '', 4711]"},
		},
		{
			name:      "chunk-sizes",
			canonical: "64,512",
			forms:     []string{"64, 512", "[64, 512]", "'64', '512'"},
			yaml:      []string{"[64, '512']"},
		},
		{
			name:      "join",
			canonical: "http://a:9000,http://b:9000",
			forms: []string{"http://a:9000, http://b:9000", "a:9000, b:9000",
				"http://a:9000/,HTTP://b:9000/", `["a:9000","b:9000"]`},
			yaml: []string{"['a:9000', 'http://b:9000']"},
		},
		{
			name:      "join",
			canonical: "http://[::1]:9000,http://[::1]:9001",
			forms:     []string{"[::1]:9000,[::1]:9001", "[[::1]:9000, [::1]:9001]"},
			yaml:      []string{"['[::1]:9000', '[::1]:9001']"},
		},
		{name: "join", canonical: "http://[::1]:9000", forms: []string{"[::1]:9000", "http://[::1]:9000/"}},
		{
			name:      "port",
			canonical: "9100",
			forms:     []string{" 9100 ", "'9100'", `"9100"`, "9_100"},
			yaml:      []string{"9100", "9_100", "9.1e3"},
		},
		{
			name:      "max-body",
			canonical: "33554433",
			forms:     []string{"33_554_433", "33.554433MB"},
			yaml:      []string{"33554433.0"},
		},
		{name: "health-check-interval", canonical: "30", forms: []string{"30s", "'30'", "0.5m", "30.0"}},
		{
			name:      "worker-deadline",
			canonical: "90s",
			forms:     []string{"90", "1m30s", "1m 30s", "90S", "'90'", "1.5m"},
			yaml:      []string{"90", "90.0"},
		},
		{name: "full-sync-completion-threshold", canonical: "0.5", forms: []string{".5", "'0.5'", "5e-1"}},
		{
			name:      "no-vote",
			canonical: "true",
			forms:     []string{"True", "TRUE", "yes", "on", "1", "'true'", "y"},
			yaml:      []string{"true", "yes", "on"},
		},
		{name: "no-vote", canonical: "false", forms: []string{"False", "no", "off", "0"}, yaml: []string{"off"}},
		{name: "log-level", canonical: "debug", forms: []string{"DEBUG", "Debug", "'debug'"}},
		{name: "log-level", canonical: "warn", forms: []string{"WARNING", "warning"}},
		{name: "log-level", canonical: "error", forms: []string{"CRITICAL"}},
		{name: "log-format", canonical: "json", forms: []string{"JSON"}},
		{name: "log-store", canonical: "wal", forms: []string{"WAL"}},
		{name: "hash", canonical: "sha256_cbor@seed=0", forms: []string{"SHA256_CBOR@seed=0", "Sha256_CBOR@SEED=0"}},
		{name: "host", canonical: "::1", forms: []string{"[::1]", "'::1'"}},
		{name: "host", canonical: "0.0.0.0", forms: []string{"*"}},
		{name: "advertise-host", canonical: "kv-proxy", forms: []string{"tcp://kv-proxy", "'kv-proxy'"}},
		{name: "advertise-host", canonical: "kv-proxy:18082", forms: []string{"tcp://kv-proxy:18082"}},
		{name: "advertise-host", canonical: "::1", forms: []string{"[::1]"}},
		{name: "advertise-host", forms: []string{"0.0.0.0", "*", "::"}},
		{
			name:      "advertise-url",
			canonical: "http://a:9000",
			forms:     []string{"a:9000", "http://a:9000/", "HTTP://a:9000"},
		},
		{name: "advertise-url", forms: []string{"http://0.0.0.0:9000", ":9000", "http://[::]:9000"}},
		{
			name:      "monitor-ports",
			canonical: `{"pull":1,"reply":2,"heartbeat":3}`,
			forms: []string{`{"pull": 1, "reply": 2, "heartbeat": 3}`,
				`{"pull":"1","reply":"2","heartbeat":"3"}`, "{'pull': 1, 'reply': 2, 'heartbeat': 3}",
				"{pull:1,reply:2,heartbeat:3}", `'{"pull":1,"reply":2,"heartbeat":3}'`,
				`"{\"pull\":1,\"reply\":2,\"heartbeat\":3}"`, "pull=1,reply=2,heartbeat=3"},
			yaml: []string{"{pull: 1, reply: 2, heartbeat: 3}", "{pull: '1', reply: 2, heartbeat: 3}"},
		},
		{
			name:      "monitor-ports",
			canonical: `{"pull":1,"reply":2}`,
			forms: []string{`{"pull":1,"reply":2,"heartbeat":null}`,
				`{"pull":1,"reply":2,"heartbeat":None}`},
			yaml: []string{"{pull: 1, reply: 2, heartbeat: null}"},
		},
	} {
		variable := "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(tt.name, "-", "_"))
		want := mustLoad(t, sources{flags: []string{"--" + tt.name + "=" + tt.canonical}})
		if tt.canonical == "" {
			want.Warnings = nil // Only the blank form causes a warning.
		}
		checkSame := func(source string, got Config) {
			t.Helper()
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("%s differs from --%s %s (-want +got):\n%s", source, tt.name, tt.canonical, diff)
			}
		}
		checkInFile := func(value string) {
			t.Helper()
			file := filepath.Join(t.TempDir(), "c.yaml")
			if err := os.WriteFile(file, []byte(tt.name+": "+value+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
			checkSame("YAML "+value, mustLoad(t, sources{flags: []string{"--config", file}}))
		}
		for _, form := range tt.forms {
			checkSame(fmt.Sprintf("flag %q", form), mustLoad(t, sources{flags: []string{"--" + tt.name + "=" + form}}))
			checkSame(fmt.Sprintf("argument %q", form), mustLoad(t, sources{args: []string{tt.name + "=" + form}}))
			checkSame(fmt.Sprintf("variable %q", form), mustLoad(t, sources{env: []string{variable + "=" + form}}))
			checkInFile(fmt.Sprintf("%q", form))
		}
		for _, form := range tt.yaml {
			checkInFile(form)
		}
	}
}

func TestConfig_RepeatedListsAccumulateAndTheLastScalarWins(t *testing.T) {
	for _, c := range []Config{
		mustLoad(t, sources{
			flags: []string{"--hash-seeds", "7", "--hash-seeds", "8, 9", "--port", "1", "--port", "2"},
		}),
		mustLoad(t, sources{
			args: []string{"hash_seeds=7", "port=1", "hash-seeds=8,9", "controller_port=2"},
			env:  []string{"KVCTRL_HASH_SEEDS=1"},
		}),
	} {
		if !cmp.Equal(c.HashSeeds, []string{"7", "8", "9"}) || c.Port != 2 {
			t.Errorf("got seeds %q and port %d, want [7 8 9] and 2", c.HashSeeds, c.Port)
		}
	}
}

func TestConfig_DataDirKeepsItsQuotesOnlyIfThatDirectoryExists(t *testing.T) {
	t.Chdir(t.TempDir())
	if c := mustLoad(t, sources{env: []string{`KVCTRL_DATA_DIR="data"`}}); c.DataDir != "data" {
		t.Errorf("got data directory %s, want the name without quotes", c.DataDir)
	}
	if err := os.Mkdir(`"data"`, 0o700); err != nil {
		t.Fatal(err)
	}
	if c := mustLoad(t, sources{env: []string{`KVCTRL_DATA_DIR="data"`}}); c.DataDir != `"data"` {
		t.Errorf("got data directory %s, want the existing directory with quotes in its name", c.DataDir)
	}
}

// Docker Compose passes an unset variable on as an empty one.
func TestConfig_EmptyVariablesKeepTheDefaults(t *testing.T) {
	some := []string{"KVCTRL_PORT=", "KVCTRL_NO_VOTE=", `KVCTRL_WORKER_DEADLINE=""`, "KVCTRL_JOIN=",
		"KVCTRL_HEALTH_CHECK_INTERVAL= "}
	var all []string
	for _, o := range Serve.Options {
		if oneOf(o.Name, "auth-file", "api-key-file") { // These are errors, because they turn authentication off.
			continue
		}
		all = append(all, variableOf(o.Name)+"=")
		if o.LMCacheKey != "" {
			all = append(all, "LMCACHE_CONTROLLER_"+strings.ToUpper(o.LMCacheKey)+"=")
		}
	}
	for _, environ := range [][]string{some, all} {
		got := mustLoad(t, sources{env: environ})
		got.Warnings = nil
		if diff := cmp.Diff(mustLoad(t, sources{}), got); diff != "" {
			t.Errorf("%q changed the configuration (-want +got):\n%s", environ, diff)
		}
	}
}

func TestConfig_LMCachesFlagsCanBeAbbreviated(t *testing.T) {
	want := mustLoad(t, sources{
		flags: []string{"--host", "127.0.0.1", "--port", "1", "--health-check-interval", "30",
			"--lmcache-worker-timeout", "20", "--monitor-ports", `{"pull":1,"reply":2}`},
	})
	got := mustLoad(t, sources{
		flags: []string{"--ho", "127.0.0.1", "--po", "1", "--health", "30", "--lmcache=20", "--monitor-ports",
			`{"pull":1,"reply":2}`},
	})
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("abbreviated flags give another configuration (-want +got):\n%s", diff)
	}
}

func TestConfig_InvalidValueErrorShowsTheExpectedForm(t *testing.T) {
	for _, tt := range []struct{ flag, value, want string }{
		{flag: "port", value: "abc", want: `--port is "abc", want an integer`},
		{flag: "port", want: `--port is "", want an integer`},
		{flag: "max-body", value: "32XB", want: `--max-body is "32XB", want a size such as 500MB or 2GiB`},
		{
			flag:  "lmcache-worker-timeout",
			value: "soon",
			want:  `--lmcache-worker-timeout is "soon", want a duration such as 30s`,
		},
		{flag: "host", value: "http://0.0.0.0", want: `host is "http://0.0.0.0", want a host name or IP address`},
		{flag: "host", value: "10.0.0.1:9000", want: `without scheme or port, such as 10.0.0.1`},
		{
			flag:  "advertise-host",
			value: "http://kv-proxy",
			want:  `without scheme or port, such as kv-proxy`,
		},
		{flag: "advertise-host", value: "https://kv-proxy:9000/", want: `without scheme or port, such as kv-proxy`},
		{flag: "advertise-host", value: "kv-proxy/", want: `without scheme or port, such as kv-proxy`},
		{flag: "advertise-host", value: "a,b", want: `without scheme or port`},
		{flag: "peer-addr", value: "http://10.0.0.1:9400", want: `want host:port, such as 10.0.0.1:9400`},
		{flag: "peer-addr", value: "fd00::1:9400", want: `or [fd00::1]:9400`},
		{flag: "peer-addr", value: "10.0.0.1:peer", want: `want host:port`},
		{flag: "join", value: "a:9000;b:9000", want: `want a URL such as`},
		{flag: "join", value: "http://a:99999", want: `want a URL such as`},
		{flag: "join", value: "fd00::1", want: `want a URL such as http://[fd00::1]:9000`},
		{flag: "port", value: "9100.0", want: `"9100.0", want an integer`},
		{flag: "data-dir", value: "“data”", want: "typographic quote"},
		{flag: "l2-limit", value: "500.0", want: "add a unit"},
		{flag: "monitor-ports", value: "8300", want: `want JSON such as`},
		{flag: "monitor-ports", value: `{"pull":"a","reply":2}`, want: `pull is "a", want a port number`},
	} {
		_, err := load(t, sources{flags: []string{"--" + tt.flag, tt.value}})
		if err == nil || !strings.Contains(err.Error(), tt.want) || strings.Contains(err.Error(), "strconv") {
			t.Errorf("--%s %q: got error %v, want %s", tt.flag, tt.value, err, tt.want)
		}
	}
	for word, want := range map[string]string{"yes": "after =", "port": "want key=value"} {
		if _, err := load(t, sources{args: []string{word}}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", word, err, want)
		}
	}
}

func TestConfig_WarnsAboutAMisspelledVariablePrefix(t *testing.T) {
	c := mustLoad(t, sources{
		env: []string{
			"KVCTRLD_PORT=9100", "KVCTRLD_SERVICE_HOST=10.0.0.1", "KVCTRLD_PORT_9000_TCP=tcp://10.0.0.1:9000",
		},
	})
	if !cmp.Equal(c.Warnings, []string{"KVCTRLD_PORT has no effect (did you mean KVCTRL_PORT?)"}) {
		t.Errorf("got warnings %q, want only one, about KVCTRLD_PORT", c.Warnings)
	}
}

// The other replicas cannot dial a loopback address, so the replica would never join them.
func TestConfig_WarnsAboutALoopbackPeerAddressWithRemotePeers(t *testing.T) {
	for args, wantWarning := range map[string]bool{
		"--join 10.0.0.1:9000":                                true,
		"--join 10.0.0.1:9000 --peer-addr 10.0.0.2:9400":      false,
		"--join 10.0.0.1:9000 --peer-advertise 10.0.0.2:9400": false,
		"--join 127.0.0.2:9000,127.0.0.3:9000":                false,
	} {
		c := mustLoad(t, sources{flags: strings.Fields(args)})
		if warned := strings.Contains(strings.Join(c.Warnings, "\n"), "set peer-addr"); warned != wantWarning {
			t.Errorf("%s: got warnings %q, want a warning about peer-addr: %t", args, c.Warnings, wantWarning)
		}
	}
}

// LMCache's workers never set ZMQ_IPV6, so they cannot reach an IPv6 address. A --join address without a port is rarely
// that of a replica.
func TestConfig_WarnsAboutSuspiciousAddressesAndPaths(t *testing.T) {
	for flag, wantWarning := range map[string]bool{
		"--host=fd00::1":                   true,
		"--host=::":                        false,
		"--advertise-host=[fd00::1]:18082": true,
		"--advertise-host=kv:18082":        false,
		"--data-dir=~/kv":                  true,
		"--data-dir=$HOME/kv":              true,
		"--data-dir=file:///kv":            true,
		"--data-dir=/kv~1":                 false,
		"--join=10.0.0.1":                  true,
		"--join=10.0.0.1:9000":             false,
	} {
		c := mustLoad(t, sources{flags: []string{"--peer-addr=10.0.0.2:9400", flag}})
		if (len(c.Warnings) == 1) != wantWarning {
			t.Errorf("%s: got warnings %q, want one warning: %t", flag, c.Warnings, wantWarning)
		}
	}
}

func TestConfig_EverySizeAndDurationAcceptsUnits(t *testing.T) {
	for _, o := range Serve.Bind(new(Config)).Options {
		if text := map[string]string{"duration": "1d", "size": "2GiB"}[o.Type()]; text != "" {
			if err := o.parse([]string{text}); err != nil {
				t.Errorf("--%s %s: %v", o.Name, text, err)
			}
		}
	}
}
