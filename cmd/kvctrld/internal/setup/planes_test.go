package setup

import (
	"maps"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/httpapi/access"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

var (
	onlyController = Request{Planes: []string{"controller"}}
	bothPlanes     = Request{Planes: []string{"Coordinator", "controller"}}
)

func newController(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(testutil.MemoryDir(t), "cluster")
	run(t, dir, Request{Planes: onlyController.Planes, Replicas: []string{"n1=10.0.0.1", "n2=10.0.0.2", "n3=10.0.0.3"},
		Settings: []string{"advertise-host=127.0.0.1"}, Clients: []string{"router=query"}})
	return dir
}

func TestRun_ControllerHasNothingOfTheCoordinator(t *testing.T) {
	machines, kubernetes := newController(t), t.TempDir()
	run(t, kubernetes, Request{Planes: onlyController.Planes, Kubernetes: "llm"})
	coordinator := regexp.MustCompile(`[:=]9300|kvctrl-(agent|coordinator|engine)|api[.-]key|API_KEY`)
	for _, dir := range []string{machines, kubernetes} {
		for name, content := range files(t, dir) {
			found := coordinator.FindString(name + "\n" + content)
			if found != "" && !strings.HasPrefix(name, "private") {
				t.Errorf("%s has %q", name, found)
			}
		}
	}
	if c := replicaConfig(t, machines, "n1"); !c.InProcess || c.Coordinator.Addr != "" {
		t.Errorf("got in-process=%t and the coordinator at %q, want true and none", c.InProcess, c.Coordinator.Addr)
	}
	if env := files(t, machines)["n1/kvctrl/replica.env"]; !strings.Contains(env, "\nKVCTRL_COORDINATOR_PORT=0\n") {
		t.Errorf("got the settings\n%swant them to override the port in the systemd unit", env)
	}
}

func TestRun_CoordinatorCanBeAddedAndRemoved(t *testing.T) {
	dir := newController(t)
	before := files(t, dir)
	if got, want := run(t, dir, bothPlanes), "n1 n2 n3 agent prometheus haproxy"; got != want {
		t.Errorf("got changes in %q, want %q, so that the clients keep their files", got, want)
	}
	c, agent := replicaConfig(t, dir, "n1"), files(t, dir)[agentDir+"agent.env"]
	if !c.InProcess || c.Coordinator.Addr != "0.0.0.0:9300" || !strings.Contains(agent, "https://10.0.0.1:9300,") {
		t.Errorf("got in-process=%t, the coordinator at %q and the agent's settings\n%s",
			c.InProcess, c.Coordinator.Addr, agent)
	}
	if caller := callers(t, dir)(files(t, dir)[agentDir+"api.key"]); caller.Role != access.Operate {
		t.Error("the replicas do not accept the agents' key")
	}

	result, err := Run(dir, onlyController, now)
	if err != nil || len(result.Warnings) != 1 || !strings.Contains(result.Warnings[0], "no longer serve MP servers") {
		t.Errorf("got error %v and warnings %q, want a warning about MP servers", err, result.Warnings)
	}
	if !maps.Equal(before, files(t, dir)) {
		t.Error("the files differ from those of a new controller")
	}
}

func TestRun_WarningsOfAController(t *testing.T) {
	for want, r := range map[string]Request{
		"add --planes controller,coordinator": {Settings: []string{"l2-limit=5GiB"}},
		"no longer serve in-process engines":  {Planes: []string{"coordinator"}},
	} {
		result, err := Run(newController(t), r, now)
		if err != nil || len(result.Warnings) != 1 || !strings.Contains(result.Warnings[0], want) {
			t.Errorf("got error %v and warnings %q, want one with %q", err, result.Warnings, want)
		}
	}
}
