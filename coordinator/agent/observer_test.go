package agent

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestAgent_IgnoresARefusedDeregistration(t *testing.T) {
	withNode(t, func(t *testing.T, n *node) {
		n.register()
		keyless := httptest.NewRequest(http.MethodDelete, "/instances/rack/mp-1", nil)
		resp, err := observer{agent: n.agent, next: n}.RoundTrip(keyless)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if servers := n.agent.takeSample().servers; servers != 1 {
			t.Errorf("got %d servers after status %d, want 1", servers, resp.StatusCode)
		}
	})
}
