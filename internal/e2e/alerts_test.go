package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// TestAlerts_NameWhatThereIs checks that a running replica has every metric, label and
// label value in deploy/alerts.yml and in the dashboard. An alert on a missing series would never
// fire, and a panel would stay empty.
func TestAlerts_NameWhatThereIs(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	text, err := os.ReadFile(filepath.Join(root, "deploy", "alerts.yml"))
	if err != nil {
		t.Fatal(err)
	}
	rules := alertRules(t, text)
	if len(rules) < 10 {
		t.Fatalf("%d alerts found", len(rules))
	}

	var lines []string
	for _, r := range []*Replica{Start(t, Options{}), Start(t, Options{Coordinator: true})} {
		Eventually(t, readyLimit, "all metrics are there", func() error {
			resp, err := r.client.Get(r.URL("/metrics"))
			if err != nil {
				return err
			}
			defer resp.Body.Close()
			body, err := io.ReadAll(resp.Body)
			if err != nil || resp.StatusCode != http.StatusOK {
				return fmt.Errorf("/metrics: %d, %w", resp.StatusCode, err)
			}
			some := strings.Split(string(body), "\n")
			if !hasSeries(some, "kvctrl_disk_free_bytes", "") {
				return errors.New("the disk has not been measured")
			}
			lines = append(lines, some...)
			return nil
		})
	}

	for name, expr := range rules {
		if strings.Contains(expr, "process_") {
			t.Errorf("%s: a service that sees only its own processes lacks some of client_golang's metrics: %q",
				name, expr)
		}
		hasAll(t, name, expr, lines)
	}
	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		hasAll(t, name, expr, lines)
	}
}

var grouping = regexp.MustCompile(`\bby \(([^)]*)\)`)

// hasAll checks that there is every series that an expression names, and every label that it
// groups them by.
func hasAll(t *testing.T, name, expr string, lines []string) {
	t.Helper()
	found := selector.FindAllStringSubmatch(expr, -1)
	if len(found) == 0 && !strings.Contains(expr, `up{job="kvctrl"}`) {
		t.Errorf("%s: no metric in %q", name, expr)
	}
	for _, m := range found {
		for _, labels := range alternatives(m[2]) {
			if !hasSeries(lines, m[1], labels) {
				t.Errorf("%s: no series %s{%s} in /metrics", name, m[1], labels)
			}
		}
		for _, labels := range grouping.FindAllStringSubmatch(expr, -1) {
			for label := range strings.SplitSeq(labels[1], ",") {
				if label = strings.TrimSpace(label); label != "instance" && !hasSeries(lines, m[1], label+"=") {
					t.Errorf("%s: %s has no label %q in /metrics", name, m[1], label)
				}
			}
		}
	}
}

// alternatives returns what label=~"a|b" stands for.
func alternatives(labels string) []string {
	label, values, several := strings.Cut(labels, `=~"`)
	if !several {
		return []string{labels}
	}
	var all []string
	for value := range strings.SplitSeq(strings.TrimSuffix(values, `"`), "|") {
		all = append(all, label+`="`+value+`"`)
	}
	return all
}

// dashboardQueries returns the queries of a Grafana dashboard by the titles of their panels.
func dashboardQueries(t *testing.T, file string) map[string]string {
	t.Helper()
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []struct{ Expr, RefID string }
		}
	}
	if err := json.Unmarshal(text, &dashboard); err != nil {
		t.Fatalf("%s: %v", file, err)
	}
	all, section := map[string]string{}, ""
	for _, p := range dashboard.Panels {
		if len(p.Targets) == 0 {
			section = p.Title
		}
		for _, q := range p.Targets {
			all[fmt.Sprintf("%s, %s, %s", section, p.Title, q.RefID)] = q.Expr
		}
	}
	if len(all) < 20 {
		t.Fatalf("%s: %d queries found", file, len(all))
	}
	return all
}

// selector finds the metrics in an expression, and their labels.
var selector = regexp.MustCompile(`\b(kvctrl_[a-z0-9_]+|lmcache[:_][a-z0-9_:]+)(?:\{([^}]*)\})?`)

// TestAlerts_FireAndStayQuiet runs the cases in deploy/alerts_test.yml, and checks that none
// is missing: each alert fires in one, and stays quiet in the first, a healthy cluster that
// has all of its metrics.
func TestAlerts_FireAndStayQuiet(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	read := func(name string) string {
		text, err := os.ReadFile(filepath.Join(root, "deploy", name))
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	cases := strings.SplitAfter(read("alerts_test.yml"), "  - name: ")
	for name, expr := range alertRules(t, []byte(read("alerts.yml"))) {
		if !strings.Contains(strings.Join(cases[2:], ""), `{alertname="`+name+`"}`) {
			t.Errorf("%s: no case in which it fires", name)
		}
		for _, m := range selector.FindAllStringSubmatch(expr, -1) {
			if !strings.Contains(cases[1], m[1]) {
				t.Errorf("%s: the healthy cluster has no %s", name, m[1])
			}
		}
	}

	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		if strings.Contains(expr, "kvctrl_raft_term") && !strings.Contains(strings.Join(cases, ""), expr) {
			t.Errorf("%s: no case for %s", name, expr)
		}
	}

	if out, err := promtool(t, "test", "rules",
		filepath.Join(root, "deploy", "alerts_test.yml")).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// promtool returns a run of promtool, or skips the test if it is not there.
func promtool(t *testing.T, args ...string) *exec.Cmd {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	program, err := exec.LookPath("promtool")
	if err != nil {
		program, err = exec.LookPath(filepath.Join(root, "bin", "promtool"))
	}
	if err != nil && os.Getenv("CI") != "" {
		t.Fatalf("promtool is not installed, see scripts/need-promtool.sh: %v", err)
	}
	if err != nil {
		t.Skipf("SKIPPED, THE ALERTS AND METRICS ARE NOT TESTED: promtool is not installed "+
			"(scripts/need-promtool.sh): %v", err)
	}
	return exec.CommandContext(t.Context(), program, args...)
}

// TestMetrics_Names: promtool finds nothing wrong with the metrics of either plane, except for
// those that LMCache has named.
func TestMetrics_Names(t *testing.T) {
	t.Parallel()
	for _, coordinator := range []bool{false, true} {
		check := promtool(t, "check", "metrics")
		check.Stdin = strings.NewReader(text(t, Start(t, Options{Coordinator: coordinator}), "/metrics"))
		out, err := check.CombinedOutput()
		if err != nil && len(out) == 0 {
			t.Fatal(err)
		}
		for line := range strings.Lines(string(out)) {
			if !strings.HasPrefix(line, "lmcache") {
				t.Error(line)
			}
		}
	}
}

// alertRules returns the expressions by name.
func alertRules(t *testing.T, text []byte) map[string]string {
	t.Helper()
	var file map[string]any
	if err := yaml.Unmarshal(text, &file); err != nil {
		t.Fatal(err)
	}
	out := map[string]string{}
	for _, group := range file["groups"].([]any) {
		for _, rule := range group.(map[string]any)["rules"].([]any) {
			r := rule.(map[string]any)
			name, _ := r["alert"].(string)
			expr, _ := r["expr"].(string)
			if name == "" || expr == "" || out[name] != "" {
				t.Errorf("rule %v: want a name of its own and an expression", r)
			}
			if s := r["labels"].(map[string]any)["severity"]; s != "page" && s != "ticket" {
				t.Errorf("%s: severity %v", name, s)
			}
			if summary, _ := r["annotations"].(map[string]any)["summary"].(string); summary == "" {
				t.Errorf("%s: no summary", name)
			}
			out[name] = expr
		}
	}
	return out
}

// hasSeries reports whether a metric has a series with all of the labels.
func hasSeries(lines []string, metric, labels string) bool {
	for _, line := range lines {
		series, _, _ := strings.Cut(line, " ")
		name, have, _ := strings.Cut(series, "{")
		if name != metric {
			continue
		}
		all := true
		for label := range strings.SplitSeq(labels, ",") {
			all = all && strings.Contains(have, strings.TrimSpace(label))
		}
		if all {
			return true
		}
	}
	return false
}
