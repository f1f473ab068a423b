package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/routers/engines"
	"github.com/kvctrl/kvctrl/routers/podmap"
)

// TestDocs_NameWhatThereIs: every flag, command and metric that the documents name exists.
func TestDocs_NameWhatThereIs(t *testing.T) {
	flags, commands := map[string]bool{"version": true}, map[string]bool{"completion": true} // cobra's
	for _, others := range strings.Fields("l1-size-gb eviction-policy l2-adapter instance-id http-host " +
		"coordinator-url coordinator-event-reporting coordinator-event-flush-interval kv-transfer-config json " +
		"block-size coordinator-advertise-ip revision lora-modules prefix-caching-hash-algo policy kv-event-model " +
		"kv-event-block-size kv-event-source worker-urls routing-logic system home-dir no-create-home shell now " +
		"profile latency p2p-advertise-url kv-events-config enable-scale-out separate-object-groups " +
		"l2-prefetch-policy served-model-name enable-prompt-tokens-details supported-transfer-mode") {
		flags[others] = true // of lmcache server, vllm serve, curl, routers, useradd, systemctl, docker compose and wrk
	}
	for _, name := range strings.Fields("short build-arg push set reuse-values type patch-file from-file") {
		flags[name] = true // flags of git, docker buildx, helm and kubectl
	}
	for _, cmd := range below(newRoot()) {
		commands[cmd.Name()] = true
		cmd.InitDefaultHelpFlag()
		cmd.Flags().VisitAll(func(f *pflag.Flag) { flags[f.Name] = true })
	}
	source := sourceText(t)
	metricList, err := os.ReadFile("../../docs/reference/metrics.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range append(manualPages(t), "../../CHANGELOG.md", "../../scripts/demo.sh") {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text := string(b)
		for _, m := range regexp.MustCompile("(?:^|[ `])--([a-z][a-z0-9-]*[a-z])").FindAllStringSubmatch(text, -1) {
			if !flags[m[1]] {
				t.Errorf("%s names --%s, which is no flag", file, m[1])
			}
		}
		for _, m := range regexp.MustCompile("(?:`|bin/|\\$ )kvctrld ([a-z][a-z-]*)").FindAllStringSubmatch(text, -1) {
			if !commands[m[1]] {
				t.Errorf("%s names kvctrld %s, which is no command", file, m[1])
			}
		}
		// Metric names that the code builds from parts appear whole in the generated reference, or in tests.
		for _, name := range regexp.MustCompile(`\b(?:kvctrl|lmcache:cache)_[a-z0-9_]*[a-z0-9]\b`).FindAllString(
			text, -1) {
			name = strings.TrimSuffix(name, "_bucket")
			if !strings.Contains(source, `"`+name+`"`) && !strings.Contains(source, "`"+name+"{") &&
				!strings.Contains(string(metricList), "`"+name+"`") {
				t.Errorf("%s names %s, which is no metric", file, name)
			}
		}
	}
}

// manualPages returns the paths of the README and the hand-written pages of the manual.
func manualPages(t *testing.T) []string {
	pages, err := filepath.Glob("../../docs/*.md")
	if err != nil || len(pages) < 10 {
		t.Fatalf("got pages %v and error %v, want at least 10 pages", pages, err)
	}
	return append(pages, "../../README.md", "../../docs/reference/limits.md", "../../docs/reference/pod-map.md")
}

// TestDocs_ExampleConfig checks that the example file in docs/configuration.md configures a three-node cluster.
func TestDocs_ExampleConfig(t *testing.T) {
	page, err := os.ReadFile("../../docs/configuration.md")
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
	config, err := serveCommand.parse([]string{"--config", file}, nil)
	if err != nil {
		t.Fatal(err)
	}
	if len(config.Join) != 3 || config.BootstrapExpect != 3 {
		t.Errorf("got join %q and bootstrap-expect %d, want three replicas", config.Join, config.BootstrapExpect)
	}
}

// sourceText returns all Go files.
func sourceText(t *testing.T) string {
	var all strings.Builder
	err := filepath.WalkDir("../..", func(path string, entry fs.DirEntry, err error) error {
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

// TestDocs_RoutersMaps: what docs/routers.md has for --kv-events-map and --vllm-events is taken.
func TestDocs_RoutersMaps(t *testing.T) {
	b, err := os.ReadFile("../../docs/routers.md")
	if err != nil {
		t.Fatal(err)
	}
	maps, files := 0, 0
	for _, m := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllSubmatch(b, -1) {
		text := m[1]
		switch key, _, _ := strings.Cut(string(text), ":"); key {
		case "block_size", "kubernetes", "vllm_hash":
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
			t.Errorf("%s%v", text, err)
		}
	}
	if maps != 3 || files != 1 {
		t.Errorf("found %d maps and %d files with engines", maps, files)
	}
}
