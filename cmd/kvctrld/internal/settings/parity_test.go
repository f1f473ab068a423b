package settings

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
)

// tempFile writes content to a new file and returns its path.
func tempFile(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

// variableOf returns the environment variable of a setting.
func variableOf(name string) string {
	return "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
}

func nameInServe(name string) string {
	if renamed, ok := mpNamesInServe[name]; ok {
		return renamed
	}
	return name
}

func TestServeAndCoordinatorLackNoSetting(t *testing.T) {
	for _, command := range []Command{Serve, Coordinator} {
		for _, o := range command.Options {
			if command.FindOption(o.Name) != o {
				t.Errorf("kvctrld %s has two settings named %s, want an entry in mpNamesInServe", command.Name, o.Name)
			}
		}
	}
	shared := map[string]bool{}
	for _, want := range Coordinator.Options {
		got := Serve.FindOption(nameInServe(want.Name))
		if got == nil {
			t.Errorf("kvctrld serve lacks --%s of kvctrld coordinator", want.Name)
			continue
		}
		shared[got.Name] = true
		sameDefault := cmp.Equal(got.defaultValue, want.defaultValue) || want.Name == "port" // off by default in serve
		if got.kind != want.kind || !sameDefault {
			t.Errorf("--%s of serve is a %s with default %v, want a %s with default %v", got.Name, got.kind,
				got.defaultValue, want.kind, want.defaultValue)
		}
	}
	serveOnly := slices.DeleteFunc(optionNames(Serve.Options), func(name string) bool { return shared[name] })
	engineOnly := []string{"port", "in-process", "monitor-ports", "monitor-port", "health-check-interval",
		"lmcache-worker-timeout", "advertise-host", "require-engine-plugin", "unsafe-commands", "hash", "chunk-size",
		"chunk-sizes", "hash-seeds", "full-sync-completion-threshold", "full-sync-timeout", "max-syncs",
		"worker-deadline"}
	if diff := cmp.Diff(engineOnly, serveOnly); diff != "" {
		t.Errorf("settings that kvctrld coordinator lacks (-want +got):\n%s", diff)
	}
}

func TestMPSettingsHaveTheSameEffectInServeFromEverySource(t *testing.T) {
	values := map[string]string{
		"host": "127.0.0.1", "port": "9301", "instance-timeout": "7", "health-check-interval": "3",
		"chunk-size": "512", "api-key-file": tempFile(t, "secret\n"), "timeout-keep-alive": "200",
		"checkpoint-path": "/a", "checkpoint-interval": "5", "metadata-path": "/b",
		"extra-config": `{"disabled_controllers":["PrefetchManager"]}`, "eviction-check-interval": "9",
		"eviction-ratio": "0.4", "trigger-watermark": "0.9", "lease-share": "0.3", "hash-algorithm": "sha256_cbor",
		"enable-blend-lookup": "true", "blend-probe-stride": "4", "disable-metrics": "true", "otlp-endpoint": "",
		"event-transport": "kafka", "kafka-bootstrap-servers": "k:9092", "kafka-topic": "t", "kafka-group-id": "g",
		"l2-limit": "fs=1TB", "l2-max-idle": "7d", "l2-evict-unserved": "org/old", "scrape-servers": "false",
		"http-log-level": "warning", "http-access-log": "true", "no-http-access-log": "true",
		"public-endpoint": "/metrics", "no-public-endpoints": "false",
	}
	seed := []string{"PYTHONHASHSEED=7"}
	var coordinatorFlags, flags, arguments, variables, yamlLines []string
	for _, name := range Coordinator.lmcacheFlags {
		value, ok := values[name]
		if !ok {
			t.Fatalf("the test has no value for --%s", name)
		}
		if value == "" { // The setting has no valid value, and the warning about a blank one names its source.
			continue
		}
		coordinatorFlags = append(coordinatorFlags, "--"+name+"="+value)
		name = nameInServe(name)
		flags = append(flags, "--"+name+"="+value)
		arguments = append(arguments, name+"="+value)
		variables = append(variables, variableOf(name)+"="+value)
		yamlLines = append(yamlLines, name+": "+value)
	}
	want, err := Coordinator.Parse(coordinatorFlags, seed)
	if err != nil {
		t.Fatal(err)
	}
	want.Controller, want.Host = true, "127.0.0.1"
	for source, got := range map[string]Config{
		"flags":       mustLoad(t, sources{flags: flags, env: seed}),
		"arguments":   mustLoad(t, sources{args: arguments, env: seed}),
		"environment": mustLoad(t, sources{env: append(variables, seed...)}),
		"config file": mustLoad(t, sources{
			flags: []string{"--config", tempFile(t, strings.Join(yamlLines, "\n"))},
			env:   seed,
		}),
	} {
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("serve configured through %s (-coordinator +serve):\n%s", source, diff)
		}
	}
}

func TestServeHasTheMPDefaultsOfCoordinator(t *testing.T) {
	want, err := Coordinator.Parse(nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	got := mustLoad(t, sources{
		flags: []string{"--coordinator-port", "9300", "--chunk-size", "64", "--health-check-interval", "99"},
	})
	if diff := cmp.Diff(want.Coordinator, got.Coordinator); diff != "" || len(got.Warnings) > 0 {
		t.Errorf("got warnings %q, want none; MP configuration (-coordinator +serve):\n%s", got.Warnings, diff)
	}
}

func TestServeReportsMPSettingsWithoutCoordinatorPort(t *testing.T) {
	key := tempFile(t, "secret")
	for _, tt := range []struct {
		args                   string
		wantWarning, wantError string
	}{
		{args: "--instance-timeout 30 --mp-chunk-size 512", wantWarning: "(instance-timeout, mp-chunk-size)"},
		{args: "--hash-algorithm builtin", wantWarning: "add --coordinator-port 9300"},
		{args: "--api-key-file " + key, wantError: "set --auth-file"},
		{args: "--api-key-file " + key + ".missing", wantError: "api-key-file"},
		{args: "--checkpoint-path /a", wantError: "checkpoint-path needs --coordinator-port"},
		{args: "--metadata-path /a", wantError: "metadata-path needs --coordinator-port"},
		{args: "--token-memory 1MiB --token-disk 1GiB"},
		{args: "--coordinator-port 9300 --instance-timeout 5 --api-key-file " + key},
	} {
		c, err := Serve.Parse(strings.Fields(tt.args), nil)
		if !matchesError(err, tt.wantError) {
			t.Errorf("%s: got error %v, want %q", tt.args, err, tt.wantError)
		}
		got := strings.Join(c.Warnings, "\n")
		if err == nil && !matchesMessages(got, tt.wantWarning) {
			t.Errorf("%s: got warnings %q, want %q", tt.args, got, tt.wantWarning)
		}
	}
}

func TestServeStillStartsWithTheExtraConfigOfLMCachesController(t *testing.T) {
	want := mustLoad(t, sources{})
	for _, value := range []string{`{"a":1}`, `[1]`, `a # b`, `{}`} {
		for source, got := range map[string]Config{
			"argument":    mustLoad(t, sources{args: []string{"extra_config=" + value}}),
			"environment": mustLoad(t, sources{env: []string{"KVCTRL_EXTRA_CONFIG=" + value}}),
			"config file": mustLoad(t, sources{flags: []string{"--config", tempFile(t, "extra_config: "+value)}}),
		} {
			if diff := cmp.Diff(want, got, cmpopts.IgnoreFields(Config{}, "Warnings")); diff != "" {
				t.Errorf("%s %s changed the configuration (-want +got):\n%s", source, value, diff)
			}
			if (len(got.Warnings) == 0) != (value == "{}") {
				t.Errorf("%s %s: got warnings %q, want one for each unsupported value", source, value, got.Warnings)
			}
		}
	}
	if _, err := Serve.Parse([]string{"--coordinator-port=9300", `--extra-config={"a":1}`}, nil); err == nil {
		t.Error("got no error for an unsupported key in --extra-config, want the error of kvctrld coordinator")
	}
}

func TestCoordinatorExplainsSettingsOfServe(t *testing.T) {
	for variable, want := range map[string]string{
		"KVCTRL_COORDINATOR_PORT=9300": `its name is "port"`,
		"KVCTRL_MP_CHUNK_SIZE=512":     `its name is "chunk-size"`,
		"KVCTRL_ADVERTISE_HOST=kvctrl": "run kvctrld serve --coordinator-port 9300",
	} {
		_, err := Coordinator.Parse(nil, []string{variable})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want one that contains %q", variable, err, want)
		}
	}
}
