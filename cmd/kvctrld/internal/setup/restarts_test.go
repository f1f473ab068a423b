package setup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
)

func TestRun_SaysWhatToRestart(t *testing.T) {
	const replicas = "n1: the replica; n2: the replica; n3: the replica"
	for name, tt := range map[string]struct {
		onKubernetes bool
		newKey       string
		request      Request
		want         string
	}{
		"certificates and tokens": {request: Request{Renew: true, Clients: []string{"router=query"}}},
		"setting":                 {request: Request{Settings: []string{"l2-limit=1GiB"}}, want: replicas},
		"new replica": {request: Request{Replicas: []string{"n4=10.0.0.4"}},
			want: "agent: any agent that is disconnected"},
		"one address": {request: Request{Replicas: []string{"n2=10.0.1.2"}},
			want: "n2: the replica; agent: any agent that is disconnected"},
		"all addresses": {request: Request{Replicas: []string{"n1=10.0.0.11", "n2=10.0.0.12", "n3=10.0.0.13"}},
			want: replicas + "; agent: the agent"},
		"API key":                 {newKey: apiKeyFile, want: replicas + "; agent: the agent, then the MP server"},
		"engine key":              {newKey: engineKeyFile, want: "agent: the MP server, then the engines"},
		"certificate in a Secret": {onKubernetes: true, request: Request{Renew: true}},
		"key in a Secret": {onKubernetes: true, newKey: apiKeyFile,
			want: "kubernetes: the pods that use the new key"},
	} {
		t.Run(name, func(t *testing.T) {
			dir, first := filepath.Join(testutil.MemoryDir(t), "cluster"), threeReplicas
			if tt.onKubernetes {
				first = Request{Kubernetes: "llm"}
			}
			if got := restartsAfter(t, dir, first); got != "" {
				t.Errorf("got the restarts %q for a new cluster, want none", got)
			}
			if tt.newKey != "" {
				if err := os.WriteFile(filepath.Join(dir, tt.newKey), []byte("a-new-key\n"), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			if got := restartsAfter(t, dir, tt.request); got != tt.want {
				t.Errorf("got the restarts %q, want %q", got, tt.want)
			}
		})
	}
}

// restartsAfter applies a request, and returns what the result says to restart.
func restartsAfter(t *testing.T, dir string, r Request) string {
	t.Helper()
	result, err := Run(dir, r, now)
	if err != nil {
		t.Fatal(err)
	}
	var restarts []string
	for _, target := range result.Changed {
		if _, what, found := strings.Cut(target.Use, "restart "); found {
			restarts = append(restarts, target.Name+": "+what)
		}
	}
	return strings.Join(restarts, "; ")
}
