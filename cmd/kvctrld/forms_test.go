package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestConfig_Forms: a value has the same meaning in every form that people use, in every
// source.
func TestConfig_Forms(t *testing.T) {
	for _, tt := range []struct {
		name, plain string
		forms       []string
		yaml        []string // forms that only YAML has
	}{
		{"hash-seeds", "7,4711", []string{"7, 4711", " 7 ,4711, ", "7,,4711", "'7', '4711'", `"7","4711"`, `"7, 4711"`,
			"[7, 4711]", `["7", "4711"]`, "7 4711", "7\n4711\n"},
			[]string{"[7, 4711]", "\n- 7\n- '4711'", "[7, '', 4711]"}},
		{"chunk-sizes", "64,512", []string{"64, 512", "[64, 512]", "'64', '512'"}, []string{"[64, '512']"}},
		{"join", "http://a:9000,http://b:9000", []string{"http://a:9000, http://b:9000", "a:9000, b:9000",
			"http://a:9000/,HTTP://b:9000/", `["a:9000","b:9000"]`}, []string{"['a:9000', 'http://b:9000']"}},
		{"join", "http://[::1]:9000,http://[::1]:9001", []string{"[::1]:9000,[::1]:9001", "[[::1]:9000, [::1]:9001]"},
			[]string{"['[::1]:9000', '[::1]:9001']"}},
		{"join", "http://[::1]:9000", []string{"[::1]:9000", "http://[::1]:9000/"}, nil},
		{"port", "9100", []string{" 9100 ", "“9100”", "'9100'", `"9100"`, "9_100", "9100.0"},
			[]string{"9100", "9_100", "9.1e3"}},
		{"max-body", "33554433", []string{"33_554_433", "33.554433MB"}, []string{"33554433.0"}},
		{"health-check-interval", "30", []string{"30s", "'30'", "0.5m", "30.0"}, nil},
		{"worker-deadline", "90s", []string{"90", "1m30s", "1m 30s", "90S", "'90'", "1.5m"}, []string{"90", "90.0"}},
		{"full-sync-completion-threshold", "0.5", []string{".5", "'0.5'", "5e-1"}, nil},
		{"no-vote", "true", []string{"True", "TRUE", "yes", "on", "1", "'true'", "y"}, []string{"true", "yes", "on"}},
		{"no-vote", "false", []string{"False", "no", "off", "0"}, []string{"off"}},
		{"log-level", "debug", []string{"DEBUG", "Debug", "'debug'"}, nil},
		{"log-level", "warn", []string{"WARNING", "warning"}, nil},
		{"log-level", "error", []string{"CRITICAL"}, nil},
		{"log-format", "json", []string{"JSON"}, nil},
		{"log-store", "wal", []string{"WAL"}, nil},
		{"hash", "sha256_cbor@seed=0", []string{"SHA256_CBOR@seed=0", "Sha256_CBOR@SEED=0"}, nil},
		{"host", "::1", []string{"[::1]", "'::1'"}, nil},
		{"host", "0.0.0.0", []string{"*", ""}, nil},
		{"advertise-host", "kv-proxy", []string{"tcp://kv-proxy", "'kv-proxy'"}, nil},
		{"advertise-host", "kv-proxy:18082", []string{"tcp://kv-proxy:18082"}, nil},
		{"advertise-host", "::1", []string{"[::1]"}, nil},
		{"advertise-host", "", []string{"0.0.0.0", "*", "::"}, nil},
		{"advertise-url", "http://a:9000", []string{"a:9000", "http://a:9000/", "HTTP://a:9000"}, nil},
		{"advertise-url", "", []string{"http://0.0.0.0:9000", ":9000", "http://[::]:9000"}, nil},
		{"monitor-ports", `{"pull":1,"reply":2,"heartbeat":3}`, []string{`{"pull": 1, "reply": 2, "heartbeat": 3}`,
			`{"pull":"1","reply":"2","heartbeat":"3"}`, "{'pull': 1, 'reply': 2, 'heartbeat': 3}",
			"{pull:1,reply:2,heartbeat:3}", `'{"pull":1,"reply":2,"heartbeat":3}'`,
			`"{\"pull\":1,\"reply\":2,\"heartbeat\":3}"`, "pull=1,reply=2,heartbeat=3",
			"{“pull”: 1, “reply”: 2, “heartbeat”: 3}"},
			[]string{"{pull: 1, reply: 2, heartbeat: 3}", "{pull: '1', reply: 2, heartbeat: 3}"}},
		{"monitor-ports", `{"pull":1,"reply":2}`, []string{`{"pull":1,"reply":2,"heartbeat":null}`,
			`{"pull":1,"reply":2,"heartbeat":None}`}, []string{"{pull: 1, reply: 2, heartbeat: null}"}},
	} {
		variable := "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(tt.name, "-", "_"))
		want := mustLoad(t, []string{"--" + tt.name + "=" + tt.plain}, nil, nil)
		same := func(how string, got config) {
			t.Helper()
			if diff := cmp.Diff(want, got); diff != "" {
				t.Errorf("%s is not the same as --%s %s:\n%s", how, tt.name, tt.plain, diff)
			}
		}
		inFile := func(value string) {
			t.Helper()
			file := filepath.Join(t.TempDir(), "c.yaml")
			if err := os.WriteFile(file, []byte(tt.name+": "+value+"\n"), 0o600); err != nil {
				t.Fatal(err)
			}
			same("YAML "+value, mustLoad(t, []string{"--config", file}, nil, nil))
		}
		for _, form := range tt.forms {
			same(fmt.Sprintf("flag %q", form), mustLoad(t, []string{"--" + tt.name + "=" + form}, nil, nil))
			same(fmt.Sprintf("word %q", form), mustLoad(t, nil, []string{tt.name + "=" + form}, nil))
			same(fmt.Sprintf("variable %q", form), mustLoad(t, nil, nil, []string{variable + "=" + form}))
			inFile(fmt.Sprintf("%q", form))
		}
		for _, form := range tt.yaml {
			inFile(form)
		}
	}
}

// TestConfig_Repeated: the items of a repeated list add up, and the last one of anything
// else counts, as in LMCache.
func TestConfig_Repeated(t *testing.T) {
	for _, c := range []config{
		mustLoad(t, []string{"--hash-seeds", "7", "--hash-seeds", "8, 9", "--port", "1", "--port", "2"}, nil, nil),
		mustLoad(t, nil, []string{"hash_seeds=7", "port=1", "hash-seeds=8,9", "controller_port=2"},
			[]string{"KVCTRL_HASH_SEEDS=1"}),
	} {
		if !cmp.Equal(c.HashSeeds, []string{"7", "8", "9"}) || c.Port != 2 {
			t.Errorf("seeds %q, port %d", c.HashSeeds, c.Port)
		}
	}
}

// TestConfig_DataDirWithQuotes: a directory that exists under exactly this name is used.
func TestConfig_DataDirWithQuotes(t *testing.T) {
	t.Chdir(t.TempDir())
	if c := mustLoad(t, nil, nil, []string{`KVCTRL_DATA_DIR="data"`}); c.DataDir != "data" {
		t.Errorf("a new one is %s", c.DataDir)
	}
	if err := os.Mkdir(`"data"`, 0o700); err != nil {
		t.Fatal(err)
	}
	if c := mustLoad(t, nil, nil, []string{`KVCTRL_DATA_DIR="data"`}); c.DataDir != `"data"` {
		t.Errorf("the one that is there is not used, but %s", c.DataDir)
	}
}

// TestConfig_EmptyVariables: a compose file makes them from variables that are not set.
func TestConfig_EmptyVariables(t *testing.T) {
	got := mustLoad(t, nil, nil, []string{"KVCTRL_PORT=", "KVCTRL_NO_VOTE=", `KVCTRL_WORKER_DEADLINE=""`,
		"KVCTRL_JOIN=", "KVCTRL_HEALTH_CHECK_INTERVAL= "})
	if diff := cmp.Diff(mustLoad(t, nil, nil, nil), got); diff != "" {
		t.Errorf("they changed something:\n%s", diff)
	}
	var all []string
	for _, o := range serveCommand.options {
		all = append(all, "KVCTRL_"+strings.ToUpper(strings.ReplaceAll(o.name, "-", "_"))+"=")
		if o.lmcacheKey != "" {
			all = append(all, "LMCACHE_CONTROLLER_"+strings.ToUpper(o.lmcacheKey)+"=")
		}
	}
	if diff := cmp.Diff(mustLoad(t, nil, nil, nil), mustLoad(t, nil, nil, all)); diff != "" {
		t.Errorf("all together changed something:\n%s", diff)
	}
}

// TestConfig_LMCachesBeginnings: LMCache takes the beginnings of its flags.
func TestConfig_LMCachesBeginnings(t *testing.T) {
	want := mustLoad(t, []string{"--host", "127.0.0.1", "--port", "1", "--health-check-interval", "30",
		"--lmcache-worker-timeout", "20", "--monitor-ports", `{"pull":1,"reply":2}`}, nil, nil)
	got := mustLoad(t, []string{"--ho", "127.0.0.1", "--po", "1", "--health", "30", "--lmcache=20", "--monitor-ports",
		`{"pull":1,"reply":2}`}, nil, nil)
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("%s", diff)
	}
	for flag, words := range map[string]string{
		"--monitor": "did you mean --monitor-ports or --monitor-port",
		"--h":       "--host or --health-check-interval or --hash or --hash-seeds or --hash-algorithm or --help-all",
		"--boot":    "did you mean --bootstrap-expect", // LMCache has no such flag
		"--prot":    "did you mean --port",
		"-port":     "did you mean --port",
	} {
		if code, _, errs := kvctrld("serve", flag, "1"); code != exitConfig || !strings.Contains(errs, words) {
			t.Errorf("%s: exit %d, %s; want %q", flag, code, errs, words)
		}
	}
}

// TestFlagWithoutCommand: whoever forgets serve is told so.
func TestFlagWithoutCommand(t *testing.T) {
	code, _, errs := kvctrld("--port", "9000")
	if code != exitConfig || !strings.Contains(errs, "did you mean kvctrld serve --port") {
		t.Errorf("exit %d, %s", code, errs)
	}
}

// TestConfig_WhatIsWrong: the message names the value and what is wanted, in plain English.
func TestConfig_WhatIsWrong(t *testing.T) {
	for _, tt := range []struct{ flag, value, want string }{
		{"port", "abc", `--port is "abc", want an integer`},
		{"port", "", `--port is "", want an integer`},
		{"max-body", "32XB", `--max-body is "32XB", want a size such as 500MB or 2GiB`},
		{"lmcache-worker-timeout", "soon", `--lmcache-worker-timeout is "soon", want a duration such as 30s`},
		{"host", "http://0.0.0.0", `host is "http://0.0.0.0", want a host name or IP address`},
		{"host", "10.0.0.1:9000", `without scheme or port, such as 10.0.0.1`},
		{"advertise-host", "http://kv-proxy",
			`without scheme or port, such as kv-proxy`},
		{"advertise-host", "https://kv-proxy:9000/", `without scheme or port, such as kv-proxy`},
		{"advertise-host", "kv-proxy/", `without scheme or port, such as kv-proxy`},
		{"advertise-host", "a,b", `without scheme or port`},
		{"peer-addr", "http://10.0.0.1:9400", `want host:port, such as 10.0.0.1:9400`},
		{"peer-addr", "fd00::1:9400", `or [fd00::1]:9400`},
		{"peer-addr", "10.0.0.1:peer", `want host:port`},
		{"join", "a:9000;b:9000", `want a URL such as`},
		{"join", "http://a:99999", `want a URL such as`},
		{"join", "fd00::1", `want a URL such as http://[fd00::1]:9000`},
		{"monitor-ports", "8300", `want JSON such as`},
		{"monitor-ports", `{"pull":"a","reply":2}`, `pull is "a", want a port number`},
	} {
		_, err := load(t, []string{"--" + tt.flag, tt.value}, nil, nil)
		if err == nil || !strings.Contains(err.Error(), tt.want) || strings.Contains(err.Error(), "strconv") {
			t.Errorf("--%s %q: %v; want %s", tt.flag, tt.value, err, tt.want)
		}
	}
	for word, want := range map[string]string{"yes": "after =", "—port": "write --port", "port": "want key=value"} {
		if _, err := load(t, nil, []string{word}, nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v; want %q", word, err, want)
		}
	}
}

// TestConfig_WithoutEffect: nobody believes that a misspelt variable is used.
func TestConfig_WithoutEffect(t *testing.T) {
	c := mustLoad(t, nil, nil,
		[]string{"KVCTRLD_PORT=9100", "KVCTRLD_SERVICE_HOST=10.0.0.1", "KVCTRLD_PORT_9000_TCP=tcp://10.0.0.1:9000"})
	if !cmp.Equal(c.Warnings, []string{"KVCTRLD_PORT has no effect (did you mean KVCTRL_PORT?)"}) {
		t.Errorf("warnings %q", c.Warnings)
	}
}

// TestConfig_PeersElsewhere: a replica that the others cannot dial never joins them.
func TestConfig_PeersElsewhere(t *testing.T) {
	for args, warns := range map[string]bool{
		"--join 10.0.0.1:9000":                                true,
		"--join 10.0.0.1:9000 --peer-addr 10.0.0.2:9400":      false,
		"--join 10.0.0.1:9000 --peer-advertise 10.0.0.2:9400": false,
		"--join 127.0.0.2:9000,127.0.0.3:9000":                false,
	} {
		c := mustLoad(t, strings.Fields(args), nil, nil)
		if said := strings.Contains(strings.Join(c.Warnings, "\n"), "set peer-addr"); said != warns {
			t.Errorf("%s: warnings %q", args, c.Warnings)
		}
	}
}

// TestConfig_Warnings: LMCache's workers never set ZMQ_IPV6, so they cannot reach an IPv6
// address, and an address without a port is rarely that of a replica.
func TestConfig_Warnings(t *testing.T) {
	for flag, warns := range map[string]bool{"--host=fd00::1": true, "--advertise-host=[fd00::1]:18082": true,
		"--host=::": false, "--advertise-host=kv:18082": false,
		"--data-dir=~/kv": true, "--data-dir=$HOME/kv": true, "--data-dir=file:///kv": true, "--data-dir=/kv~1": false,
		"--join=10.0.0.1": true, "--join=10.0.0.1:9000": false} {
		if c := mustLoad(t, []string{"--peer-addr=10.0.0.2:9400", flag}, nil, nil); (len(c.Warnings) == 1) != warns {
			t.Errorf("%s: warnings %q", flag, c.Warnings)
		}
	}
}
