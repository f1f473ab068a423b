//test:tier gate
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
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/internal/health/problem"
)

// clusterLabel is the target label that tells clusters apart. Prometheus adds it, so /metrics does not have it.
const (
	clusterLabel   = "kvctrl_cluster"
	clusterMatcher = clusterLabel + `="$cluster"`
	// engineMatcher also selects series without the label, because users scrape vLLM with their own jobs.
	engineMatcher = clusterLabel + `=~"$cluster|"`
)

// TestAlerts_UseOnlyExportedSeries checks that a running replica or the engine plugin exports every metric, label and
// label value in deploy/alerts.yml and in the dashboard, and that the scrape configuration keeps the metric. An alert
// on a missing series would never fire, and a panel would stay empty.
func TestAlerts_UseOnlyExportedSeries(t *testing.T) {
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

	podMap := filepath.Join(t.TempDir(), "map.yaml") // enables the metrics of KV events for routers
	if err := os.WriteFile(podMap, []byte("servers: {}\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	coordinator := Start(t, Options{Coordinator: true, Args: []string{"--l2-limit", "1GiB"}})
	simulateBeside(t, "--coordinator", coordinator.URL(""), "--instances", "1", "--rate", "2")
	awaitHitRate(t, coordinator, "sim", 1)
	reportPool(t, coordinator, 1)
	controller := Start(t, Options{Args: []string{"--kv-events-map", podMap}})
	simulateOverfullEngines(t, controller)
	awaitEngineHitRate(t, controller)
	// The patterns are those of the metrics that deploy/prometheus.yml keeps of each port.
	ports := map[*Replica]*regexp.Regexp{
		controller:  regexp.MustCompile(`.`),
		coordinator: coordinatorKeepPattern(t, root),
	}
	lines := pluginSeries(t, root)
	for r, keep := range ports {
		Eventually(t, readyTimeout, "all metrics are there", func() error {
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
			lines = append(lines, slices.DeleteFunc(some, func(line string) bool { return !keep.MatchString(line) })...)
			return nil
		})
	}

	for name, expr := range rules {
		if strings.Contains(expr, "process_") {
			t.Errorf("%s: a service that sees only its own processes lacks some of client_golang's metrics: %q",
				name, expr)
		}
		wantExported(t, name, expr, lines)
	}
	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		withoutCluster := strings.NewReplacer("{"+clusterMatcher+"}", "", clusterMatcher+", ", "",
			"{"+engineMatcher+"}", "", engineMatcher+", ", "").Replace(expr)
		wantExported(t, name, withoutCluster, lines)
	}
}

// pluginSeries returns the series that the engine plugin adds to vLLM's /metrics, according to its source.
func pluginSeries(t *testing.T, root string) (lines []string) {
	t.Helper()
	source, err := os.ReadFile(filepath.Join(root, "clients/lmcache-plugin/src/kvctrl_lmcache/_peers/_metrics.py"))
	if err != nil {
		t.Fatal(err)
	}
	results := regexp.MustCompile(`"\w+"`).FindAll(regexp.MustCompile(`RESULTS = .*`).Find(source), -1)
	declaration := regexp.MustCompile(`(counter|histogram)\(name="(.*?)"(.*)`)
	for _, m := range declaration.FindAllStringSubmatch(string(source), -1) {
		switch kind, name, arguments := m[1], m[2], m[3]; {
		case kind == "histogram":
			lines = append(lines, name+`_bucket{le="+Inf"} 0`)
		case strings.Contains(arguments, `"result"`):
			for _, result := range results {
				lines = append(lines, fmt.Sprintf("%s_total{result=%s} 0", name, result))
			}
		default:
			lines = append(lines, name+"_total 0")
		}
	}
	return lines
}

// coordinatorKeepPattern returns the pattern of the metrics that deploy/prometheus.yml keeps of the coordinator port.
func coordinatorKeepPattern(t *testing.T, root string) *regexp.Regexp {
	t.Helper()
	config, err := os.ReadFile(filepath.Join(root, "deploy", "prometheus.yml"))
	if err != nil {
		t.Fatal(err)
	}
	m := regexp.MustCompile(`regex: "(.*)", action: keep`).FindSubmatch(config)
	if m == nil {
		t.Fatal("got no keep rule in prometheus.yml, want one for the coordinator job")
	}
	return regexp.MustCompile("^" + string(m[1]))
}

// TestAlerts_KeepClustersApart checks that neither a dashboard query nor an alert merges the series of two clusters.
func TestAlerts_KeepClustersApart(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		for _, m := range regexp.MustCompile(selector.String()+`|\bup\b(\{[^}]*\})?`).FindAllString(expr, -1) {
			want := clusterMatcher
			if strings.HasPrefix(m, "vllm:") {
				want = engineMatcher
			}
			if !strings.Contains(m, want) {
				t.Errorf("%s: got the selector %s, want one with %s", name, m, want)
			}
		}
	}
	rules, err := os.ReadFile(filepath.Join(root, "deploy", "alerts.yml"))
	if err != nil {
		t.Fatal(err)
	}
	aggregation := regexp.MustCompile(`\b(sum|min|max|avg|count|on)( by)? ?\([^)]*`)
	for name, expr := range alertRules(t, rules) {
		for _, m := range aggregation.FindAllString(expr, -1) {
			if !strings.Contains(m, "("+clusterLabel) {
				t.Errorf("%s: got %q, want grouping by %s", name, m, clusterLabel)
			}
		}
	}
}

var grouping = regexp.MustCompile(`\bby \(([^)]*)\)`)

// wantExported checks that the lines of /metrics have every series that an expression selects, and every label that it
// groups by.
func wantExported(t *testing.T, name, expr string, lines []string) {
	t.Helper()
	found := selectors(expr)
	if len(found) == 0 && !strings.Contains(expr, `up{job="kvctrl"}`) {
		t.Errorf("%s: no metric in %q", name, expr)
	}
	for _, s := range found {
		for _, labels := range alternatives(s.labels) {
			if !hasSeries(lines, s.metric, labels) {
				t.Errorf("%s: no series %s{%s} in /metrics", name, s.metric, labels)
			}
		}
		if strings.Contains(expr, "group_left") {
			continue // The two sides of the join have different labels.
		}
		if strings.Contains(expr, "unless on ("+clusterLabel+", instance) "+s.metric+" ") {
			continue // This metric only selects replicas, and is not aggregated.
		}
		for _, clause := range grouping.FindAllStringSubmatch(expr, -1) {
			for label := range strings.SplitSeq(clause[1], ",") {
				label = strings.TrimSpace(label)
				isAddedByPrometheus := label == "instance" || label == clusterLabel
				if !isAddedByPrometheus && !hasSeries(lines, s.metric, label+"=") {
					t.Errorf("%s: %s has no label %q in /metrics", name, s.metric, label)
				}
			}
		}
	}
}

// alternatives expands label=~"a|b" into label="a" and label="b".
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
var selector = regexp.MustCompile(`\b((?:vllm:)?kvctrl_[a-z0-9_]+|lmcache[:_][a-z0-9_:]+)(?:\{([^}]*)\})?`)

// seriesSelector is a metric in an expression, with the label matchers between its braces.
type seriesSelector struct{ metric, labels string }

// selectors returns the metrics that an expression selects.
func selectors(expr string) (found []seriesSelector) {
	for _, match := range selector.FindAllStringSubmatch(expr, -1) {
		if match[1] != clusterLabel { // The label has the prefix of a metric.
			found = append(found, seriesSelector{metric: match[1], labels: match[2]})
		}
	}
	return found
}

// TestAlerts_FireAndStayQuiet runs the cases in deploy/alerts_test.yml, and checks that they are complete. The first
// case is a healthy cluster, which must have the metrics of every alert. Each alert must fire in one of the others.
//
//test:tier nightly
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
	healthyCase := cases[1] // cases[0] is the text before the first case.
	failingCases := strings.Join(cases[2:], "")
	for name, expr := range alertRules(t, []byte(read("alerts.yml"))) {
		if !strings.Contains(failingCases, `{alertname="`+name+`"}`) {
			t.Errorf("%s: no case in which it fires", name)
		}
		for _, s := range selectors(expr) {
			if !strings.Contains(healthyCase, s.metric) {
				t.Errorf("%s: the healthy cluster has no %s", name, s.metric)
			}
		}
	}

	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		expr = strings.ReplaceAll(expr, "$cluster", "")
		if strings.Contains(expr, "kvctrl_raft_term") && !strings.Contains(strings.Join(cases, ""), expr) {
			t.Errorf("%s: no case for %s", name, expr)
		}
	}

	if out, err := promtool(t, "test", "rules",
		filepath.Join(root, "deploy", "alerts_test.yml")).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// TestAlerts_EveryProblemRaisesOne goes through the catalog, and raises each problem in a replica's real metrics.
// Exactly one alert must fire, and the catch-all must stay quiet while a more specific one is active.
func TestAlerts_EveryProblemRaisesOne(t *testing.T) {
	t.Parallel()
	rules, err := filepath.Abs("../../deploy/alerts.yml")
	if err != nil {
		t.Fatal(err)
	}
	metrics := strings.Split(text(t, Start(t, Options{}), "/metrics"), "\n")
	type object = map[string]any
	var inputs, want []object
	// Each scenario is a cluster of its own, named after the problem and any specific alert that is active. raise adds
	// a cluster in which all series of one code are 1 for ten minutes, which promtool writes as "1x10".
	raise := func(cluster, code string) {
		for _, line := range metrics {
			series, _, _ := strings.Cut(line, " ")
			if strings.HasPrefix(series, "kvctrl_problem") && strings.Contains(series, `code="`+code+`"`) {
				series = strings.Replace(series, "{", `{kvctrl_cluster="`+cluster+`",`, 1)
				inputs = append(inputs, object{"series": series, "values": "1x10"})
			}
		}
	}
	for _, p := range problem.Types() {
		raise(p.Code, p.Code)
		if p.Severity == problem.Urgent {
			want = append(want, object{"labels": fmt.Sprintf("{kvctrl_cluster=%q}", p.Code), "value": 1})
		}
		for _, alert := range p.Alerts {
			cluster := p.Code + " with " + alert
			raise(cluster, p.Code)
			active := fmt.Sprintf(`ALERTS{kvctrl_cluster=%q, alertname=%q, alertstate="pending"}`, cluster, alert)
			inputs = append(inputs, object{"series": active, "values": "1x10"})
		}
	}
	const (
		firing     = `count by (kvctrl_cluster) (ALERTS{kvctrl_cluster=~"[a-z0-9_]+", alertstate="firing"})`
		duplicates = `ALERTS{kvctrl_cluster=~".+ with .+", alertname="KvctrlProblem"}`
	)
	cases, err := yaml.Marshal(object{"rule_files": []string{rules}, "tests": []object{{
		"interval": "1m", "input_series": inputs,
		"promql_expr_test": []object{
			{"eval_time": "8m", "expr": firing, "exp_samples": want}, {"eval_time": "8m", "expr": duplicates},
		},
	}}})
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "cases.yml")
	writeConfig(t, file, "%s", cases)
	if out, err := promtool(t, "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// TestAlerts_DashboardQueriesAreValidPromQL has promtool parse each query of the dashboard as a recording rule.
func TestAlerts_DashboardQueriesAreValidPromQL(t *testing.T) {
	t.Parallel()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	var groups []map[string]any
	for name, expr := range dashboardQueries(t, filepath.Join(root, "deploy", "grafana", "kvctrl.json")) {
		rule := map[string]string{"record": "query", "expr": strings.ReplaceAll(expr, "$__rate_interval", "1m")}
		groups = append(groups, map[string]any{"name": name, "rules": []any{rule}})
	}
	rules, err := yaml.Marshal(map[string]any{"groups": groups})
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "rules.yml")
	if err := os.WriteFile(file, rules, 0o600); err != nil {
		t.Fatal(err)
	}
	if out, err := promtool(t, "check", "rules", "--lint=none", file).CombinedOutput(); err != nil {
		t.Errorf("promtool check rules: got %v, want success:\n%s", err, out)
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
//
//test:tier gate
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
