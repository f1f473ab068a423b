package settings

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func TestSettings_TrailingCommentNeverBecomesPartOfAValue(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, o := range append(Serve.Options, Coordinator.Options...) {
		name := "KVCTRL_" + strings.ToUpper(strings.ReplaceAll(o.Name, "-", "_"))
		loadError := func(environ ...string) error {
			if Serve.FindOption(o.Name) != nil {
				_, err := load(t, sources{env: environ})
				return err
			}
			_, err := loadCoordinator(t, environ)
			return err
		}
		// A list drops the comment, and serve only warns about extra-config.
		if _, isList := o.defaultValue.([]string); isList || o.Name == "extra-config" {
			continue
		}
		for _, value := range []string{"/srv/kvctrl # fast disk", "9100 #old", "a,b\t# c", "# none"} {
			err := loadError(name + "=" + value)
			if err == nil || !strings.Contains(err.Error(), name) ||
				!strings.Contains(err.Error(), "its own line") {
				t.Errorf("%s=%s: got error %v, want advice to move the comment", name, value, err)
			}
		}
	}
}

func TestSettings_DataDirMayContainANumberSign(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.MkdirAll("kv # fast disk", 0o700); err != nil {
		t.Fatal(err)
	}
	if c := mustLoad(t, sources{env: []string{"KVCTRL_DATA_DIR=kv # fast disk"}}); c.DataDir != "kv # fast disk" {
		t.Errorf("got the data directory %q, want the existing one", c.DataDir)
	}
	if c := mustLoad(t, sources{env: []string{"KVCTRL_DATA_DIR=kv#1"}}); c.DataDir != "kv#1" {
		t.Errorf("got the data directory %q, want kv#1", c.DataDir)
	}
}

// An item of a list cannot contain a comment, so it is safe to drop one.
func TestSettings_ListDropsATrailingComment(t *testing.T) {
	c := mustLoad(t, sources{env: []string{"KVCTRL_HASH_SEEDS=0,1 # engines", "KVCTRL_CHUNK_SIZES=# 512"}})
	if !slices.Equal(c.HashSeeds, []string{"0", "1"}) || len(c.ChunkSizes) != 1 {
		t.Errorf("got the seeds %q and chunk sizes %d, want 0 and 1, and the default size", c.HashSeeds, c.ChunkSizes)
	}
}

// The first three variables are used literally, so a comment becomes part of their values. PATH is not checked.
func TestSettings_WarnsAboutACommentInOtherVariablesWithoutShowingSecrets(t *testing.T) {
	c := mustLoad(t, sources{env: []string{
		"PYTHONHASHSEED=0 # theirs", "KVCTRL_TOKEN=secret # mine", "LMCACHE_API_KEY=secret # mine", "PATH=/bin # mine",
	}})
	if all := strings.Join(c.Warnings, "\n"); len(c.Warnings) != 3 || strings.Contains(all, "secret") {
		t.Errorf("got the warnings\n%s\nwant three, without the secret", all)
	}
}

func TestSettings_ErrorInTheConfigFileNamesItsLine(t *testing.T) {
	file := filepath.Join(t.TempDir(), "c.yaml")
	if err := os.WriteFile(file, []byte("# ours\nport: 70000\nmax-syncs: many\n\nlog_levle: info\nhost: 'http://a'\n"),
		0o600); err != nil {
		t.Fatal(err)
	}
	_, err := load(t, sources{flags: []string{"--config", file}})
	for _, want := range []string{
		":2: port is 70000, want 0 to 65535", `:3: max-syncs is "many"`, `:5: unknown setting "log_levle"`,
		`:6: host is "http://a"`,
	} {
		if err == nil || !strings.Contains(err.Error(), file+want) {
			t.Errorf("got error %v, want one with %q", err, want)
		}
	}
	for text, want := range map[string]string{
		"port: 1\nport: 2\n": "already defined",
		"- port\n":           "cannot unmarshal",
		"":                   "has no settings",
	} {
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := load(t, sources{flags: []string{"--config", file}})
		if !matchesError(err, want) {
			t.Errorf("%q: got error %v, want %q", text, err, want)
		}
	}
}

func TestSettings_AcceptsBrokerAddressesLikeKafkaClients(t *testing.T) {
	// An empty result means that the address is rejected.
	for typed, want := range map[string]string{
		"k1:9092": "k1:9092",
		"PLAINTEXT://k1:9092,plaintext://k2:9093": "k1:9092 k2:9093",
		"k1, k2:9093":                "k1:9092 k2:9093",
		`["k1:9092","k2"]`:           "k1:9092 k2:9092",
		"PLAINTEXT://[fd00::1]:9092": "[fd00::1]:9092",

		"SSL://k1:9093":            "",
		"SASL_PLAINTEXT://k1:9092": "",
		"k1:9092;k2:9092":          "",
		"http://k1:9092":           "",
		"k1:kafka9":                "",
		"k1:9092/":                 "",
	} {
		c, err := loadCoordinator(t, nil, "--event-transport", "kafka", "--kafka-bootstrap-servers", typed)
		got := strings.Join(c.Coordinator.Kafka.Servers, " ")
		if want == "" {
			if err == nil {
				t.Errorf("%s: got %q, want an error", typed, got)
			}
		} else if err != nil || got != want {
			t.Errorf("%s: got %q, %v, want %q", typed, got, err, want)
		}
	}
}

func TestSettings_AcceptsLMCachesNamesForTheAdvertisedHost(t *testing.T) {
	want := mustLoad(t, sources{flags: []string{"--advertise-host", "kv"}})
	for _, c := range []Config{
		mustLoad(t, sources{args: []string{"controller_advertise_host=kv"}}),
		mustLoad(t, sources{env: []string{"LMCACHE_CONTROLLER_CONTROLLER_ADVERTISE_HOST=kv"}}),
		mustLoad(t, sources{env: []string{"LMCACHE_CONTROLLER_ADVERTISE_HOST=kv"}}),
	} {
		if diff := cmp.Diff(want, c); diff != "" {
			t.Error(diff)
		}
	}
}

func TestSettings_TrimsTheNewlineOfAnAPIKey(t *testing.T) {
	for _, name := range []string{"LMCACHE_API_KEY", "LMCACHE_HTTP_API_KEY"} {
		c, err := loadCoordinator(t, []string{name + "=k\n"})
		if err != nil || !slices.Equal(c.Coordinator.Keys, []string{"k"}) {
			t.Errorf("%s: got %q, %v, want the key without its newline", name, c.Coordinator.Keys, err)
		}
	}
}

func TestSettings_WebUIIsAllowedUnderEveryConfiguredHostName(t *testing.T) {
	c := mustLoad(t, sources{
		flags: []string{"--join", "http://kv-0.kv:9000,10.0.0.1:9000", "--advertise-url", "https://kv.example/a",
			"--advertise-host", "engines.example:18082", "--page-names", "front.example, other.example"},
	})
	for _, name := range []string{
		"kv-0.kv", "10.0.0.1", "kv.example", "engines.example", "front.example", "other.example",
	} {
		if !slices.Contains(c.PageNames(), name) {
			t.Errorf("%s is not in %q", name, c.PageNames())
		}
	}
	_, err := load(t, sources{flags: []string{"--page-names", "https://front.example"}})
	if err == nil || !strings.Contains(err.Error(), "without scheme or port, such as front.example") {
		t.Errorf("with a URL: got error %v, want advice to give only the host", err)
	}
}
