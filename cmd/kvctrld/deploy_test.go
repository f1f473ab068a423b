package main

import (
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/internal/app"
)

// TestDeploy_SetsWhatThereIs: every KVCTRL_ variable in the deployment files is a setting
// of serve, and the flags of the simulated fleet are flags of simulate.
func TestDeploy_SetsWhatThereIs(t *testing.T) {
	for _, file := range []string{"../../docker-compose.yml", "../../Dockerfile", "../../deploy/kvctrld.service",
		"../../deploy/kubernetes/kvctrl.yaml",
		"../../deploy/kubernetes/tokens/kustomization.yaml", "../../deploy/debian/kvctrld.default",
		"../../docs/install.md"} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		names := regexp.MustCompile(`\bKVCTRL_([A-Z_]+)[:=,]`).FindAllStringSubmatch(string(text), -1)
		if len(names) == 0 {
			t.Errorf("nothing found in %s", file)
		}
		for _, m := range names {
			if m[1] == "NAME" || m[1] == "TOKEN" { // a placeholder in an example, and the CLI's API token
				continue
			}
			if serveCommand.findOption(m[1]) == nil {
				t.Errorf("%s sets KVCTRL_%s, which is no setting", file, m[1])
			}
		}
	}

	text, err := os.ReadFile("../../docker-compose.yml")
	if err != nil {
		t.Fatal(err)
	}
	var file map[string]any
	if err := yaml.Unmarshal(text, &file); err != nil {
		t.Fatal(err)
	}
	fleets := 0
	for name, s := range file["services"].(map[string]any) {
		words, ok := s.(map[string]any)["command"].([]any)
		if !ok {
			continue
		}
		fleets++
		var args []string
		for _, w := range words {
			args = append(args, w.(string))
		}
		cmd, flags, err := newRoot().Find(args)
		if err == nil {
			err = cmd.ParseFlags(flags)
		}
		if err != nil || cmd.Name() != "simulate" {
			t.Errorf("service %s runs kvctrld %q: %v", name, args, err)
		}
	}
	if fleets == 0 {
		t.Error("no fleet found in docker-compose.yml")
	}
}

// TestDeploy_Kubernetes: whatever an overlay calls the Services, the replicas are told their names;
// and OpenShift's component leaves no user in any pod.
func TestDeploy_Kubernetes(t *testing.T) {
	build := []string{"kubectl", "kustomize"}
	if _, err := exec.LookPath("kubectl"); err != nil {
		if _, err := exec.LookPath("kustomize"); err != nil {
			t.Skip("there is neither kubectl nor kustomize")
		}
		build = []string{"kustomize", "build"}
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir+"/base", os.DirFS("../../deploy/kubernetes")); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct{ overlay, service, peers string }{
		"as it is": {"resources: [../base]", "kvctrl", "kvctrl-peers"},
		"prefix":   {"resources: [../base]\nnamePrefix: prod-", "prod-kvctrl", "prod-kvctrl-peers"},
		"suffix":   {"resources: [../base]\nnameSuffix: -blue\nnamespace: llm", "kvctrl-blue", "kvctrl-peers-blue"},
		"openshift": {"resources: [../base]\nnamePrefix: a-\ncomponents: [../base/tokens, ../base/openshift]",
			"a-kvctrl", "a-kvctrl-peers"},
	} {
		t.Run(name, func(t *testing.T) {
			overlay := dir + "/" + strings.ReplaceAll(name, " ", "-")
			if err := errors.Join(os.Mkdir(overlay, 0o755),
				os.WriteFile(overlay+"/kustomization.yaml", []byte(c.overlay), 0o600)); err != nil {
				t.Fatal(err)
			}
			out, err := exec.Command(build[0], append(build[1:], overlay)...).Output()
			if err != nil {
				t.Fatal(err)
			}
			text := string(out)
			for _, want := range []string{
				"\nkind: Service\nmetadata:\n  labels:\n    app: kvctrl\n  name: " + c.service + "\n",
				"\n  name: " + c.peers + "\n",
				"\n  serviceName: " + c.peers + "\n", "- name: PEERS\n          value: " + c.peers + "\n",
				"- name: SET\n          value: " + c.service + "\n",
				"- name: KVCTRL_ADVERTISE_HOST\n          value: " + c.service + "\n",
				"- name: KVCTRL_READY_DNS_NAME\n          value: " +
					strings.Replace(c.peers, "peers", "ready", 1) + "\n",
			} {
				if !strings.Contains(strings.ReplaceAll(text, "\n  namespace: llm", ""), want) {
					t.Errorf("no %q", want)
				}
			}
			users := regexp.MustCompile(`(runAsUser|runAsGroup|fsGroup): `).MatchString(text)
			if users == (name == "openshift") {
				t.Errorf("the pods name a user: %t", users)
			}
		})
	}
}

// TestDeploy_SettingsBeforeTheFirstStart: whoever follows the steps for three machines in their
// order gets one cluster of three, not three clusters.
func TestDeploy_SettingsBeforeTheFirstStart(t *testing.T) {
	for file, steps := range map[string]struct{ from, setting, start string }{
		"../../docs/install.md": {"### Three nodes", `(?m)^(KVCTRL_.*)$`, "\napt install"},
		"../../deploy/debian/kvctrld.default": {"THREE MACHINES: write this file", `(?m)^#   (KVCTRL_.*)$`,
			"\n# A machine"},
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		_, rest, _ := strings.Cut(string(text), steps.from)
		before, _, found := strings.Cut(rest, steps.start)
		var environ []string
		for _, m := range regexp.MustCompile(steps.setting).FindAllStringSubmatch(before, -1) {
			environ = append(environ, m[1])
		}
		if !found || len(environ) == 0 {
			t.Errorf("%s: the settings do not come before the first start:\n%s", file, rest)
			continue
		}
		c, err := serveCommand.parse(nil, environ)
		if err != nil || len(c.Join) != 3 || c.BootstrapExpect != 3 {
			t.Errorf("%s: settings %q: join %q, bootstrap-expect %d, %v", file, environ, c.Join, c.BootstrapExpect, err)
		}
	}
}

// TestDeploy_FrontAsksItself: the health check of the proxy's container finds the proxy
// wherever FRONT_STATS lets it listen.
func TestDeploy_FrontAsksItself(t *testing.T) {
	text, err := os.ReadFile("../../Dockerfile")
	if err != nil {
		t.Fatal(err)
	}
	m := regexp.MustCompile(`(?m)^HEALTHCHECK .* CMD \["sh", "-c", "(.*)"\]$`).FindSubmatch(text)
	if m == nil {
		t.Fatal("no health check in a shell found")
	}
	for stats, want := range map[string]string{
		"":                  "http://127.0.0.1:8404/alive",
		"*:8404":            "http://127.0.0.1:8404/alive",
		":9404":             "http://127.0.0.1:9404/alive",
		"10.0.0.9:8404":     "http://10.0.0.9:8404/alive",
		"[fd00::1]:8404":    "http://[fd00::1]:8404/alive",
		"proxy.example:404": "http://proxy.example:404/alive",
	} {
		cmd := exec.Command("sh", "-c", `kvctrld() { echo "$*"; }; `+string(m[1]))
		cmd.Env = []string{"FRONT_STATS=" + stats}
		if got, err := cmd.CombinedOutput(); err != nil || string(got) != "alive "+want+"\n" {
			t.Errorf("FRONT_STATS=%s: %v, %q; want %s", stats, err, got, want)
		}
	}
}

// TestDeploy_AlertsAreExplained: whoever is woken by an alert finds its name in the
// operating guide.
func TestDeploy_AlertsAreExplained(t *testing.T) {
	alerts, err := os.ReadFile("../../deploy/alerts.yml")
	if err != nil {
		t.Fatal(err)
	}
	guide, err := os.ReadFile("../../docs/runbook.md")
	if err != nil {
		t.Fatal(err)
	}
	names := regexp.MustCompile(`- alert: (\w+)`).FindAllStringSubmatch(string(alerts), -1)
	if len(names) == 0 {
		t.Error("no alerts found in deploy/alerts.yml")
	}
	for _, m := range names {
		if !strings.Contains(string(guide), "`"+m[1]+"`") {
			t.Errorf("docs/runbook.md does not say what to do about %s", m[1])
		}
	}
}

// TestDeploy_StopTakesLess: the deployment files allow a stop more time than the limits of
// all its steps add up to, and no less than the time that their comments state.
func TestDeploy_StopTakesLess(t *testing.T) {
	const most = app.StopWithin
	for file, granted := range map[string]string{
		"../../docker-compose.yml":            `stop_grace_period: (\d+)s`,
		"../../deploy/kvctrld.service":        `TimeoutStopSec=(\d+)`,
		"../../deploy/kubernetes/kvctrl.yaml": `terminationGracePeriodSeconds: (\d+)`,
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for what, pattern := range map[string]string{"grants": granted, "names": `(\d+) s( at most|\.\n)`} {
			m := regexp.MustCompile(pattern).FindStringSubmatch(string(text))
			if m == nil {
				t.Errorf("%s %s no time for a stop (%s)", file, what, pattern)
				continue
			}
			seconds, err := strconv.Atoi(m[1])
			if err != nil {
				t.Fatal(err)
			}
			limit := time.Duration(seconds) * time.Second
			if limit < most || what == "grants" && limit < most+time.Second {
				t.Errorf("%s %s %s for a stop, whose steps may take %s", file, what, limit, most)
			}
		}
	}
}

// TestDeploy_PackageHasItsParts: the files that the Debian package takes from here exist, and the
// manual has a page for each command, with all of its flags.
func TestDeploy_PackageHasItsParts(t *testing.T) {
	text, err := os.ReadFile("../../deploy/debian/nfpm.yaml")
	if err != nil {
		t.Fatal(err)
	}
	parts := regexp.MustCompile(`\bdeploy/[a-z/.]+`).FindAllString(string(text), -1)
	if len(parts) < 5 {
		t.Errorf("the package takes only %q from deploy", parts)
	}
	for _, part := range parts {
		if _, err := os.Stat("../../" + part); err != nil {
			t.Error(err)
		}
	}

	dir := t.TempDir()
	if code, out, errs := kvctrld("man", dir); code != 0 {
		t.Fatalf("exit %d: %s%s", code, out, errs)
	}
	for _, cmd := range newRoot().Commands() {
		if cmd.Hidden {
			continue
		}
		page, err := os.ReadFile(dir + "/kvctrld-" + cmd.Name() + ".1")
		if err != nil {
			t.Error(err)
			continue
		}
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && !strings.Contains(string(page), `\-\-`+strings.ReplaceAll(f.Name, "-", `\-`)) &&
				!strings.Contains(string(page), "--"+f.Name) {
				t.Errorf("the page of %s lacks --%s", cmd.Name(), f.Name)
			}
		})
	}
}
