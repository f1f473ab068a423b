package e2e

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestReleased_WriteInterface records the flags, routes and metrics of a release, using its own binary.
func TestReleased_WriteInterface(t *testing.T) {
	if *writeReleased == "" {
		t.Skip("only with -e2e.write-released COMMIT")
	}
	binary := Released(t, *writeReleased)
	dir := filepath.Join(filepath.Dir(releasedData), (*writeReleased)[:8])
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	write := func(name string, content []byte) {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	writeLines := func(name string, lines []string) { write(name, []byte(strings.Join(lines, "\n")+"\n")) }

	writeLines("flags.txt", flagLines(t, binary))
	for _, suffix := range []string{"", "-coordinator"} {
		r := Start(t, Options{Binary: binary, Coordinator: suffix != ""})
		awaitAllMetrics(t, r, suffix)
		writeLines("metrics"+suffix+".txt", metricLines(text(t, r, "/metrics")))

		document := parse(t, text(t, r, "/openapi.json"))
		delete(document.(map[string]any), "info")
		removeProse(document)
		encoded, err := json.Marshal(document)
		if err != nil {
			t.Fatal(err)
		}
		var compressed bytes.Buffer
		w := gzip.NewWriter(&compressed)
		_, err = w.Write(encoded)
		if err = errors.Join(err, w.Close()); err != nil {
			t.Fatal(err)
		}
		write("openapi"+suffix+".json.gz", compressed.Bytes())
	}
}

// helpText returns the complete help of a command.
func helpText(t *testing.T, binary string, command ...string) string {
	t.Helper()
	flag := "--help"
	if name := strings.Join(command, " "); name == "serve" || name == "coordinator" {
		flag = "--help-all"
	}
	out, err := exec.Command(binary, append(slices.Clone(command), flag)...).CombinedOutput()
	if err != nil {
		t.Errorf("kvctrld %s %s: %v\n%s", strings.Join(command, " "), flag, err, out)
	}
	return string(out)
}

// flagLines returns "COMMAND --FLAG" for every flag of every command, sorted.
func flagLines(t *testing.T, binary string, command ...string) []string {
	t.Helper()
	var lines []string
	name := strings.Join(command, " ")
	flags := regexp.MustCompile(`(?m)^ {2,6}(?:-\w, )?(--[a-z0-9-]+)`)
	for _, match := range flags.FindAllStringSubmatch(helpText(t, binary, command...), -1) {
		if name != "" && !strings.HasPrefix(match[1], "--help") {
			lines = append(lines, name+" "+match[1])
		}
	}

	// Shell completion lists the subcommands, one per line with a tab before the description.
	if name == "" || name == "bench" {
		out, err := exec.Command(binary, slices.Concat([]string{"__complete"}, command, []string{""})...).Output()
		if err != nil {
			t.Fatalf("list the subcommands of kvctrld %s: %v", name, err)
		}
		for line := range strings.Lines(string(out)) {
			if subcommand, _, ok := strings.Cut(line, "\t"); ok {
				lines = append(lines, flagLines(t, binary, append(slices.Clone(command), subcommand)...)...)
			}
		}
	}
	slices.Sort(lines)
	return slices.Compact(lines)
}

// metricLines returns "NAME TYPE LABEL..." for every metric of kvctrl in a Prometheus exposition, sorted.
func metricLines(exposition string) []string {
	labelName := regexp.MustCompile(`[{,]([a-z_]+)="`)
	fields := map[string][]string{} // metric name -> its type, then its labels
	current := ""
	for line := range strings.Lines(exposition) {
		words := strings.Fields(line)
		switch {
		case strings.HasPrefix(line, "# TYPE "):
			current = words[2]
			fields[current] = []string{words[3]}
		case !strings.HasPrefix(line, "#"):
			for _, match := range labelName.FindAllStringSubmatch(line, -1) {
				if label := match[1]; label != "le" && !slices.Contains(fields[current][1:], label) {
					fields[current] = append(fields[current], label)
				}
			}
		}
	}
	var lines []string
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if !strings.HasPrefix(name, "go_") && !strings.HasPrefix(name, "process_") {
			lines = append(lines, name+" "+strings.Join(fields[name], " "))
		}
	}
	return lines
}

// removeProse removes descriptions and summaries from an OpenAPI document. They may change between releases.
func removeProse(node any) {
	switch node := node.(type) {
	case map[string]any:
		for key, value := range node {
			if _, isText := value.(string); isText && (key == "description" || key == "summary") {
				delete(node, key)
			}
			removeProse(value)
		}
	case []any:
		for _, item := range node {
			removeProse(item)
		}
	}
}
