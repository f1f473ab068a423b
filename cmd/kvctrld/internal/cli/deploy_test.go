package cli

import (
	"errors"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/app"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
)

func TestDeploy_UsesOnlyExistingSettingsAndFlags(t *testing.T) {
	t.Run("variables", checkDeployedVariables)
	t.Run("compose commands", checkComposeCommands)
}

// checkDeployedVariables checks that each KVCTRL_ variable in the deployment files is a setting of kvctrld serve.
func checkDeployedVariables(t *testing.T) {
	assignment := regexp.MustCompile(`\bKVCTRL_([A-Z0-9_]+)[:=,]`)
	for _, file := range []string{
		"docker-compose.yml",
		"Dockerfile",
		"deploy/kvctrld.service",
		"deploy/kubernetes/kvctrl.yaml",
		"deploy/kubernetes/backups/kustomization.yaml",
		"deploy/kubernetes/l2-limit/kustomization.yaml",
		"deploy/kubernetes/tokens/kustomization.yaml",
		"deploy/debian/kvctrld.default",
		"docs/reference/without-init.md",
	} {
		text, err := os.ReadFile(repoRoot + "/" + file)
		if err != nil {
			t.Fatal(err)
		}
		matches := assignment.FindAllStringSubmatch(string(text), -1)
		if len(matches) == 0 {
			t.Errorf("%s: got no KVCTRL_ variable, want at least one", file)
		}
		for _, match := range matches {
			name := match[1]
			if oneOf(name, "NAME", "TOKEN", "LISTEN") { // a placeholder, the CLI's API token, and the agent's address
				continue
			}
			if settings.Serve.FindOption(name) == nil {
				t.Errorf("%s sets KVCTRL_%s, which is not a setting of kvctrld serve", file, name)
			}
		}
	}
}

// checkComposeCommands checks that each service of docker-compose.yml that has a command is a valid simulated fleet.
func checkComposeCommands(t *testing.T) {
	text, err := os.ReadFile(repoRoot + "/docker-compose.yml")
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
		cmd, flags, err := newRootCommand().Find(args)
		if err == nil {
			err = cmd.ParseFlags(flags)
		}
		if err != nil || cmd.Name() != "simulate" {
			t.Errorf("service %s: got kvctrld %q and error %v, want a valid simulate command", name, args, err)
		}
	}
	if fleets == 0 {
		t.Error("got no simulated fleet in docker-compose.yml, want at least one")
	}
}

// The replicas must get the Service names that an overlay produces. The OpenShift component must remove every fixed
// user and group ID.
func TestDeploy_KustomizeOverlaysProduceConsistentManifests(t *testing.T) {
	build := []string{"kubectl", "kustomize"}
	if _, err := exec.LookPath("kubectl"); err != nil {
		if _, err := exec.LookPath("kustomize"); err != nil {
			t.Skip("requires kubectl or kustomize")
		}
		build = []string{"kustomize", "build"}
	}
	dir := t.TempDir()
	if err := os.CopyFS(dir+"/base", os.DirFS(repoRoot+"/deploy/kubernetes")); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct{ overlay, service, peers string }{
		"no overlay": {overlay: "resources: [../base]", service: "kvctrl", peers: "kvctrl-peers"},
		"prefix": {
			overlay: "resources: [../base]\nnamePrefix: prod-",
			service: "prod-kvctrl",
			peers:   "prod-kvctrl-peers",
		},
		"suffix": {
			overlay: "resources: [../base]\nnameSuffix: -blue\nnamespace: llm",
			service: "kvctrl-blue",
			peers:   "kvctrl-peers-blue",
		},
		"openshift": {
			overlay: "resources: [../base]\nnamePrefix: a-\ncomponents: " +
				"[../base/tokens, ../base/backups, ../base/l2-limit, ../base/openshift]",
			service: "a-kvctrl",
			peers:   "a-kvctrl-peers",
		},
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
					t.Errorf("got manifests without %q, want it in them", want)
				}
			}
			hasFixedID := regexp.MustCompile(`(runAsUser|runAsGroup|fsGroup): `).MatchString(text)
			if want := name != "openshift"; hasFixedID != want {
				t.Errorf("got a fixed user or group ID in the pods: %t, want %t", hasFixedID, want)
			}
		})
	}
}

// Following the documented steps in order must give one cluster of three replicas, not three clusters.
func TestDeploy_ClusterSettingsComeBeforeTheFirstStart(t *testing.T) {
	for file, steps := range map[string]struct {
		from    string // the text at which the procedure begins
		setting string // a regular expression for one of its settings
		start   string // the text of the step that starts the replica
	}{
		repoRoot + "/docs/reference/without-init.md": {
			from:    "## Three nodes",
			setting: `(?m)^(KVCTRL_.*)$`,
			start:   "\napt install",
		},
		repoRoot + "/deploy/debian/kvctrld.default": {
			from:    "THREE MACHINES: write this file",
			setting: `(?m)^#   (KVCTRL_.*)$`,
			start:   "\n# A machine",
		},
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		_, section, _ := strings.Cut(string(text), steps.from)
		before, _, found := strings.Cut(section, steps.start)
		var environ []string
		for _, m := range regexp.MustCompile(steps.setting).FindAllStringSubmatch(before, -1) {
			environ = append(environ, m[1])
		}
		if !found || len(environ) == 0 {
			t.Errorf("%s: the settings do not come before the first start:\n%s", file, section)
			continue
		}
		c, err := settings.Serve.Parse(nil, environ)
		if err != nil || len(c.Join) != 3 || c.BootstrapExpect != 3 {
			t.Errorf("%s: settings %q: got join %q, bootstrap-expect %d and error %v, want three replicas",
				file, environ, c.Join, c.BootstrapExpect, err)
		}
	}
}

func TestDeploy_LoadBalancerHealthCheckFollowsItsStatsAddress(t *testing.T) {
	text, err := os.ReadFile(repoRoot + "/Dockerfile")
	if err != nil {
		t.Fatal(err)
	}
	m := regexp.MustCompile(`(?m)^HEALTHCHECK .* CMD \["sh", "-c", "(.*)"\]$`).FindSubmatch(text)
	if m == nil {
		t.Fatal("got no HEALTHCHECK with sh -c in the Dockerfile, want one")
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
			t.Errorf("FRONT_STATS=%s: got error %v and %q, want a check of %s", stats, err, got, want)
		}
	}
}

func TestDeploy_EveryAlertHasARunbookEntry(t *testing.T) {
	alerts, err := os.ReadFile(repoRoot + "/deploy/alerts.yml")
	if err != nil {
		t.Fatal(err)
	}
	links := regexp.MustCompile(`runbook_url: ".*/docs/(.*\.md)#alerts:~:text=(\w+)"`).FindAllSubmatch(alerts, -1)
	if n := strings.Count(string(alerts), "- alert: "); n == 0 || len(links) != n {
		t.Errorf("got %d links to a runbook in deploy/alerts.yml, for %d alerts", len(links), n)
	}
	for _, link := range links {
		page, alert := string(link[1]), string(link[2])
		if !strings.Contains(string(readPages(t, page)), "`"+alert+"`") ||
			!strings.Contains(string(alerts), "- alert: "+alert+"\n") {
			t.Errorf("docs/%s has no entry for the alert %s, or there is no such alert", page, alert)
		}
	}
}

func TestDeploy_GracePeriodsExceedTheShutdownTimeout(t *testing.T) {
	const shutdownTimeout = app.MaxShutdownTime
	for file, gracePattern := range map[string]string{
		repoRoot + "/docker-compose.yml":            `stop_grace_period: (\d+)s`,
		repoRoot + "/deploy/kvctrld.service":        `TimeoutStopSec=(\d+)`,
		repoRoot + "/deploy/kubernetes/kvctrl.yaml": `terminationGracePeriodSeconds: (\d+)`,
	} {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		// Each file has a setting, which must leave a second to spare, and a comment that states the shutdown time.
		for _, source := range []struct {
			name, pattern string
			atLeast       time.Duration
		}{
			{name: "setting", pattern: gracePattern, atLeast: shutdownTimeout + time.Second},
			{name: "comment", pattern: `(\d+) s( at most|\.\n)`, atLeast: shutdownTimeout},
		} {
			m := regexp.MustCompile(source.pattern).FindStringSubmatch(string(text))
			if m == nil {
				t.Errorf("%s: got no %s with the shutdown time, want a match for %s", file, source.name, source.pattern)
				continue
			}
			seconds, err := strconv.Atoi(m[1])
			if err != nil {
				t.Fatal(err)
			}
			if limit := time.Duration(seconds) * time.Second; limit < source.atLeast {
				t.Errorf("%s: the %s allows %s, but a shutdown may take %s", file, source.name, limit, shutdownTimeout)
			}
		}
	}
}

func TestDeploy_DebianPackageHasItsFilesAndCompleteManPages(t *testing.T) {
	text, err := os.ReadFile(repoRoot + "/deploy/debian/nfpm.yaml")
	if err != nil {
		t.Fatal(err)
	}
	parts := regexp.MustCompile(`\bdeploy/[a-z/.-]+`).FindAllString(string(text), -1)
	if len(parts) < 5 {
		t.Errorf("got the files %q from deploy/ in the package, want at least 5", parts)
	}
	for _, part := range parts {
		if _, err := os.Stat(repoRoot + "/" + part); err != nil {
			t.Error(err)
		}
	}

	dir := t.TempDir()
	if code, stdout, stderr := kvctrld("man", dir); code != 0 {
		t.Fatalf("kvctrld man: got exit code %d and %s%s, want 0", code, stdout, stderr)
	}
	for _, cmd := range newRootCommand().Commands() {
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
				t.Errorf("the man page of %s lacks --%s", cmd.Name(), f.Name)
			}
		})
	}
}
