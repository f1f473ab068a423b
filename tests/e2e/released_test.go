//test:tier gate
package e2e

import (
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// released returns the contents of the named file in each release's recording, keyed by the release's commit.
func released(t *testing.T, name string) map[string]string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join("..", "..", "testdata", "released", "*", name))
	if err != nil || len(files) == 0 {
		t.Fatalf("no release has a file %s: %v", name, err)
	}
	texts := map[string]string{}
	for _, file := range files {
		b, err := os.ReadFile(file)
		if err == nil && filepath.Ext(file) == ".gz" {
			b, err = gunzip(b)
		}
		if err != nil {
			t.Fatal(err)
		}
		texts[filepath.Base(filepath.Dir(file))] = string(b)
	}
	return texts
}

func gunzip(compressed []byte) ([]byte, error) {
	r, err := gzip.NewReader(bytes.NewReader(compressed))
	if err != nil {
		return nil, err
	}
	return io.ReadAll(r)
}

// forEachPort calls compare once with a controller and once with a coordinator. kind is the suffix of the recorded
// files for that port.
func forEachPort(t *testing.T, compare func(t *testing.T, r *Replica, kind string)) {
	for _, kind := range []string{"", "-coordinator"} {
		t.Run("serve"+kind, func(t *testing.T) {
			t.Parallel()
			compare(t, Start(t, Options{Coordinator: kind != ""}), kind)
		})
	}
}

// text returns the response body of a GET request, which must succeed.
func text(t *testing.T, r *Replica, path string) string {
	t.Helper()
	status, answer, err := newClient(t, r).do(http.MethodGet, path, nil)
	if err != nil || status != http.StatusOK {
		t.Fatalf("GET %s: %d, %v", path, status, err)
	}
	return string(answer)
}

// TestReleased_Flags checks that every released command still exists, with all of its flags.
func TestReleased_Flags(t *testing.T) {
	t.Parallel()
	help := map[string]string{}
	all := slices.Collect(maps.Values(released(t, "flags.txt")))
	for line := range strings.Lines(strings.Join(all, "")) {
		words := strings.Fields(line)
		verb, flag := words[:len(words)-1], words[len(words)-1]
		name := strings.Join(verb, " ")
		if _, ok := help[name]; !ok {
			help[name] = helpText(t, Binary(t), verb...)
		}
		if !regexp.MustCompile(`(?m)^\s+(-\w, )?` + flag + `\b`).MatchString(help[name]) {
			t.Errorf("kvctrld %s no longer has %s", name, flag)
		}
	}
	if len(help) < 30 {
		t.Errorf("only %d commands were compared", len(help))
	}
}

// TestReleased_REST checks that every released route, parameter and field still exists, with the same type.
func TestReleased_REST(t *testing.T) {
	t.Parallel()
	forEachPort(t, func(t *testing.T, r *Replica, kind string) {
		now := parse(t, text(t, r, "/openapi.json"))
		for release, then := range released(t, "openapi"+kind+".json.gz") {
			for _, m := range incompatibleChanges("", parse(t, then), now) {
				t.Errorf("since %s: %s", release, m)
			}
		}
	})
}

func parse(t *testing.T, text string) (v any) {
	t.Helper()
	if err := json.Unmarshal([]byte(text), &v); err != nil {
		t.Fatal(err)
	}
	return v
}

// incompatibleChanges compares the nodes at one path of two OpenAPI documents, and lists what the new one has removed
// or changed. Arrays are compared as sets, because they hold types, required fields or the values of an enum.
func incompatibleChanges(at string, old, new any) []string {
	switch old := old.(type) {
	case map[string]any:
		fields, ok := new.(map[string]any)
		if !ok {
			return []string{fmt.Sprintf("%s is no longer an object", at)}
		}
		var out []string
		enum, _ := fields["enum"].([]any)
		for name, oldField := range old {
			newField, exists := fields[name]
			switch {
			case exists:
				out = append(out, incompatibleChanges(at+"/"+name, oldField, newField)...)
			case name == "pattern" && strings.HasSuffix(at, "/parameters/schema"):
				// The parameter now accepts any text.
			case isRequiredInRequest(at + "/" + name):
				// All fields have become optional.
			case name == "const" && slices.Contains(enum, oldField):
				// The constant has become one value of an enum.
			default:
				out = append(out, fmt.Sprintf("%s/%s is gone", at, name))
			}
		}
		return out
	case []any:
		items, _ := new.([]any)
		var out []string
		if isRequiredInRequest(at) { // Clients may omit more fields than before, but need not send more.
			for _, name := range items {
				if !slices.Contains(old, name) {
					out = append(out, fmt.Sprintf("%s now has %v", at, name))
				}
			}
			return out
		}
		for _, v := range old {
			if !slices.ContainsFunc(items, func(n any) bool { return incompatibleChanges(at, v, n) == nil }) {
				out = append(out, fmt.Sprintf("%s no longer has %v", at, v))
			}
		}
		return out
	}
	if old != new {
		return []string{fmt.Sprintf("%s is %v, and was %v", at, new, old)}
	}
	return nil
}

func isRequiredInRequest(at string) bool {
	return strings.Contains(at, "/requestBody/") && strings.HasSuffix(at, "/schema/required")
}

// TestReleased_Metrics checks that every released metric still exists, with the same type. It compares the labels of
// the metrics that have a sample.
func TestReleased_Metrics(t *testing.T) {
	t.Parallel()
	forEachPort(t, func(t *testing.T, r *Replica, kind string) {
		awaitAllMetrics(t, r, kind)
		for release, then := range released(t, "metrics"+kind+".txt") {
			compareMetrics(t, r, release, then)
		}
	})
}

// awaitAllMetrics brings about the metrics that appear only after the first hit, or the first pass of a background
// loop.
func awaitAllMetrics(t *testing.T, r *Replica, kind string) {
	t.Helper()
	if kind == "" {
		hitOnce(t, r)
		return
	}
	Eventually(t, readyTimeout, "a pass of a background loop", func() error {
		if !strings.Contains(text(t, r, "/metrics"), "background_loop_last_success_timestamp_seconds") {
			return errors.New("there was none")
		}
		return nil
	})
}

// compareMetrics compares a replica's metrics with a recording, whose lines have the form "NAME TYPE LABEL...".
func compareMetrics(t *testing.T, r *Replica, release, then string) {
	t.Helper()
	kinds, labels := map[string]string{}, map[string]string{}
	for line := range strings.Lines(text(t, r, "/metrics")) {
		if words := strings.Fields(line); len(words) == 4 && words[1] == "TYPE" {
			kinds[words[2]] = words[3]
		} else if name, rest, ok := strings.Cut(line, "{"); ok {
			labels[regexp.MustCompile(`_(bucket|sum|count)$`).ReplaceAllString(name, "")] = rest
		}
	}
	compared := 0
	for line := range strings.Lines(then) {
		words := strings.Fields(line)
		name, kind := words[0], words[1]
		if kinds[name] != kind {
			t.Errorf("%s is a %q, and was a %s in %s", name, kinds[name], kind, release)
		}
		for _, label := range words[2:] {
			if sample, ok := labels[name]; ok && !strings.Contains(sample, label+`="`) {
				t.Errorf("%s has no label %s any more, which %s had: {%s", name, label, release, sample)
			}
		}
		compared++
	}
	if compared < 100 {
		t.Errorf("only %d metrics were compared", compared)
	}
}

// hitOnce has a worker store a prompt, and looks it up until it is found.
func hitOnce(t *testing.T, r *Replica) {
	t.Helper()
	w, err := simworker.New(simworker.Options{Instance: "e", Pull: r.PullAddr(), Reply: r.ReplyAddr()})
	if err == nil {
		err = w.Start(t.Context())
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := w.Stop(); err != nil {
			t.Error(err)
		}
	})
	prompt := make([]int64, 256)
	w.Store(prompt)
	c := newClient(t, r)
	Eventually(t, readyTimeout, "a hit", func() error {
		hits, err := c.lookup(prompt)
		if err == nil && hits["e"] != len(prompt) {
			err = fmt.Errorf("found %v", hits)
		}
		return err
	})
}
