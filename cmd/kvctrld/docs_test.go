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
		"profile latency") {
		flags[others] = true // of lmcache server, vllm serve, curl, routers, useradd, systemctl, docker compose and wrk
	}
	for _, cmd := range below(newRoot()) {
		commands[cmd.Name()] = true
		cmd.InitDefaultHelpFlag()
		cmd.Flags().VisitAll(func(f *pflag.Flag) { flags[f.Name] = true })
	}
	source := sourceText(t)
	files := []string{"../../README.md", "../../CHANGELOG.md", "../../scripts/demo.sh"}
	pages, err := filepath.Glob("../../docs/*.md")
	if err != nil || len(pages) < 10 {
		t.Fatal(pages, err)
	}
	for _, file := range append(files, pages...) {
		b, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		text := string(b)
		for _, m := range regexp.MustCompile("(?:^|[ `])--([a-z][a-z-]*[a-z])").FindAllStringSubmatch(text, -1) {
			if !flags[m[1]] {
				t.Errorf("%s names --%s, which is no flag", file, m[1])
			}
		}
		for _, m := range regexp.MustCompile("(?:`|bin/|\\$ )kvctrld ([a-z][a-z-]*)").FindAllStringSubmatch(text, -1) {
			if !commands[m[1]] {
				t.Errorf("%s names kvctrld %s, which is no command", file, m[1])
			}
		}
		// Some names are made of parts: tests of what /metrics answers have them whole.
		for _, name := range regexp.MustCompile(`\b(?:kvctrl|lmcache:cache)_[a-z0-9_]*[a-z0-9]\b`).FindAllString(
			text, -1) {
			if !strings.Contains(source, `"`+name+`"`) && !strings.Contains(source, "`"+name+"{") {
				t.Errorf("%s names %s, which is no metric", file, name)
			}
		}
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
