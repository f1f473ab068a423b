package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/internal/routers/engines"
	"github.com/kvctrl/kvctrl/internal/routers/podmap"
)

// otherProgramsFlags are the flags of other programs that the manual mentions, separated by white space.
var otherProgramsFlags = []string{
	// LMCache, vLLM, curl, routers, useradd, systemctl, docker compose and wrk
	`l1-size-gb eviction-policy l2-adapter instance-id http-host coordinator-url coordinator-event-reporting
	coordinator-event-flush-interval kv-transfer-config json block-size coordinator-advertise-ip revision lora-modules
	prefix-caching-hash-algo policy kv-event-model kv-event-block-size kv-event-source worker-urls routing-logic system
	home-dir no-create-home shell now profile latency l1-align-bytes p2p-advertise-url kv-events-config enable-scale-out
	separate-object-groups no-separate-object-groups
	l2-prefetch-policy served-model-name enable-prompt-tokens-details supported-transfer-mode
	kv-penalty-disk router-temperature kv-aware-session-affinity-ttl-secs retry data-parallel-size force-conflicts
	skip-tests retry-all-errors retry-delay retry-max-time api-key hf-overrides shutdown-timeout l1-read-ttl-seconds
	p2p-rpc-port p2p-listen-url stop-timeout max-workers event-bus-queue-size balance-abs-threshold cache-threshold
	kv-penalty-host lookup-hash-log-dir p2p-load-timeout transport`,
	// apt-get, pip, git, docker buildx, helm, kubectl and interop/run.sh
	`short build-arg push platform set reuse-values type patch-file from-file cascade only logs allow-downgrades version
	depth force-reinstall no-deps`,
	// LMCache's flags that remove its counters from /metrics
	`disable-metrics disable-observability otlp-endpoint`,
	// uv and production-stack's router
	`python service-discovery static-backends static-models static-backend-health-checks
	max-instance-failover-reroute-attempts session-key kv-aware-threshold dynamic-config-json dynamic-config-yaml`,
	// vLLM's flags that affect the engine plugin
	`attention-backend enable-eplb mm-processor-cache-gb language-model-only max-model-len mm-processor-kwargs
	enable-sleep-mode
	no-enable-prefix-caching nnodes node-rank master-addr headless gpu-memory-utilization`,
	// vLLM and Valkey
	`dtype enforce-eager kv-cache-dtype kv-offloading-size maxmemory maxmemory-policy`,
}

func TestDocs_MentionOnlyExistingFlagsCommandsAndMetrics(t *testing.T) {
	// cobra adds this flag and this command itself.
	flags := map[string]bool{"version": true}
	commands := map[string]bool{"completion": true}
	for name := range strings.FieldsSeq(strings.Join(otherProgramsFlags, " ")) {
		flags[name] = true
	}
	for _, cmd := range allSubcommands(newRootCommand()) {
		commands[cmd.Name()] = true
		cmd.InitDefaultHelpFlag()
		cmd.Flags().VisitAll(func(f *pflag.Flag) { flags[f.Name] = true })
	}
	wrapperMetrics, err := os.ReadFile(repoRoot + "/clients/python/src/kvctrl/_routing/metrics.py")
	if err != nil {
		t.Fatal(err)
	}
	pluginMetrics, err := os.ReadFile(repoRoot + "/clients/lmcache-plugin/src/kvctrl_lmcache/_peers/_metrics.py")
	if err != nil {
		t.Fatal(err)
	}
	source := allGoSource(t) + string(wrapperMetrics) + string(pluginMetrics)
	flagMention := regexp.MustCompile("(?:^|[ `])--([a-z][a-z0-9-]*[a-z])")
	commandMention := regexp.MustCompile("(?:`|bin/|\\$ )kvctrld ([a-z][a-z-]*)")
	metricName := regexp.MustCompile(`\b(?:kvctrl|vllm:kvctrl|lmcache:cache)_[a-z0-9_]*[a-z0-9]\b`)
	metricList := readPages(t, "reference/metrics.md", "mp/reference/metrics.md")
	for _, file := range append(manualPages(t), repoRoot+"/CHANGELOG.md", repoRoot+"/scripts/run.sh") {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text := string(b)
		for _, m := range flagMention.FindAllStringSubmatch(text, -1) {
			if !flags[m[1]] {
				t.Errorf("%s mentions the unknown flag --%s", file, m[1])
			}
		}
		for _, m := range commandMention.FindAllStringSubmatch(text, -1) {
			if !commands[m[1]] {
				t.Errorf("%s mentions the unknown command kvctrld %s", file, m[1])
			}
		}
		// Metric names that the code builds from parts appear whole in the generated reference, or in tests.
		for _, name := range metricName.FindAllString(text, -1) {
			if name == "kvctrl_lmcache" { // the engine plugin's Python module
				continue
			}
			name = strings.TrimSuffix(name, "_bucket")
			if strings.HasPrefix(name, "vllm:") { // Prometheus's Python client adds the suffix to counters.
				name = strings.TrimSuffix(name, "_total")
			}
			isInSource := strings.Contains(source, `"`+name+`"`) || strings.Contains(source, "`"+name+"{")
			isInReference := strings.Contains(string(metricList), "`"+name+"`")
			if !isInSource && !isInReference {
				t.Errorf("%s mentions the unknown metric %s", file, name)
			}
		}
	}
}

func TestDocs_ExamplesForThePackageNameExistingSettings(t *testing.T) {
	examples := 0
	for _, file := range manualPages(t) {
		page, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range regexp.MustCompile("(?s)```sh\n# /etc/default/kvctrld\n(.*?)```").FindAllSubmatch(page, -1) {
			examples++
			for line := range strings.Lines(string(m[1])) {
				name, _, _ := strings.Cut(strings.TrimPrefix(line, "KVCTRL_"), "=")
				if strings.TrimSpace(line) != "" && line[0] != '#' && settings.Serve.FindOption(name) == nil {
					t.Errorf("%s: %q is not a setting of kvctrld serve", file, line)
				}
			}
		}
	}
	if examples < 5 {
		t.Errorf("got %d examples for /etc/default/kvctrld, want at least 5", examples)
	}
}

// readPages returns the concatenated text of pages in docs.
func readPages(t *testing.T, paths ...string) (text []byte) {
	t.Helper()
	for _, path := range paths {
		page, err := os.ReadFile(filepath.Join(repoRoot, "docs", path))
		if err != nil {
			t.Fatal(err)
		}
		text = append(text, page...)
	}
	return text
}

// manualPages returns the paths of the README and the hand-written pages of the manual.
func manualPages(t *testing.T) []string {
	generated := []string{"serve.md", "coordinator.md", "commands.md", "metrics.md", "rest-engines.md",
		"rest-cluster.md", "rest.md"}
	pages := []string{repoRoot + "/README.md"}
	for _, dir := range []string{"docs", "docs/reference", "docs/mp", "docs/mp/reference"} {
		found, err := filepath.Glob(filepath.Join(repoRoot, dir, "*.md"))
		if err != nil || len(found) < 10 {
			t.Fatalf("got the pages %v in %s and error %v, want at least 10 pages", found, dir, err)
		}
		pages = append(pages, found...)
	}
	return slices.DeleteFunc(pages, func(p string) bool { return slices.Contains(generated, filepath.Base(p)) })
}

func TestDocs_ExampleConfigFormsAThreeNodeCluster(t *testing.T) {
	page, err := os.ReadFile(repoRoot + "/docs/reference/without-init.md")
	if err != nil {
		t.Fatal(err)
	}
	example := regexp.MustCompile("(?s)```yaml\n(.*?)```").FindSubmatch(page)
	if example == nil {
		t.Fatal("got no YAML block, want the example config file")
	}
	file := filepath.Join(t.TempDir(), "kvctrld.yaml")
	if err := os.WriteFile(file, example[1], 0o600); err != nil {
		t.Fatal(err)
	}
	config, err := settings.Serve.Parse([]string{"--config", file}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if len(config.Join) != 3 || config.BootstrapExpect != 3 {
		t.Errorf("got join %q and bootstrap-expect %d, want three replicas", config.Join, config.BootstrapExpect)
	}
}

// allGoSource returns the concatenated text of all Go files in the repository.
func allGoSource(t *testing.T) string {
	var all strings.Builder
	err := filepath.WalkDir(repoRoot, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && path != repoRoot && strings.HasPrefix(entry.Name(), ".") {
			return fs.SkipDir // .git, or the programs that the tests have installed
		}
		if err != nil || filepath.Ext(path) != ".go" {
			return err
		}
		b, err := os.ReadFile(path)
		all.Write(b)
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return all.String()
}

func TestDocs_ExamplePodMapsAndEngineListsParse(t *testing.T) {
	b := readPages(t, "routing.md", "mp/routing.md")
	maps, files := 0, 0
	for _, m := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllSubmatch(b, -1) {
		text := m[1]
		var err error
		switch key, _, _ := strings.Cut(string(text), ":"); key {
		case "servers", "block_size", "kubernetes", "vllm_hash":
			maps++
			_, err = podmap.Parse(text)
		case "pods":
			files++
			name := filepath.Join(t.TempDir(), "engines.yml")
			if err := os.WriteFile(name, text, 0o600); err != nil {
				t.Fatal(err)
			}
			_, err = engines.Load(name)
		}
		if err != nil {
			t.Errorf("got error %v, want none for the example\n%s", err, text)
		}
	}
	if maps != 4 || files != 1 {
		t.Errorf("got %d pod maps and %d engine lists, want 4 and 1", maps, files)
	}
}
