package api

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

// TestAccess_EveryRoute: each route answers those who have its role, and nobody without a token.
func TestAccess_EveryRoute(t *testing.T) {
	withCluster(t, replicas{level: fsm.PlaneLevel, tokens: apidoc.AuthFile(t)}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		doc := apidoc.Read(t, r.send(t, "GET", "/openapi.json", "", "Authorization", "Bearer read").Body.Bytes())
		doc.Access(t, func(method, path, token string) int {
			if token != "" {
				token = "Bearer " + token
			}
			return r.send(t, method, path, "", "Authorization", token).Code
		})
		// Those that are for others than GET for read and the rest for operate.
		unusual := map[string][]string{
			"": {"GET /healthz", "GET /metrics", "GET /readyz", "GET /servingz"},
			"read": {"POST /directory/blend-lookup", "POST /directory/diagnose", "POST /directory/lookup",
				"POST /directory/match", "POST /tokenize"},
			"admin": {"GET /admin/backup", "POST /admin/chunk-size", "POST /admin/join", "POST /admin/leave",
				"POST /admin/restore", "POST /admin/snapshot", "POST /admin/transfer"},
		}
		found := map[string][]string{}
		for _, each := range doc.Operations() {
			role := doc.Operation(each).Role()
			if role != map[bool]string{true: "read", false: "operate"}[each[:4] == "GET "] {
				found[role] = append(found[role], each)
			}
		}
		for role, want := range unusual {
			if !slices.Equal(found[role], want) {
				t.Errorf("for role %q are %q, want %q", role, found[role], want)
			}
		}
		if len(found) != len(unusual) {
			t.Errorf("%q", found)
		}
	})
}
