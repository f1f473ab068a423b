package api

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

func TestAccess_EveryRouteRequiresItsDocumentedRole(t *testing.T) {
	withCluster(t, replicas{authFile: apidoc.AuthFile(t)}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		doc := apidoc.Read(t, r.send(t, "GET", "/openapi.json", "", "Authorization", "Bearer read").Body.Bytes())
		doc.Access(t, func(method, path, token string) int {
			if token != "" {
				token = "Bearer " + token
			}
			return r.send(t, method, path, "", "Authorization", token).Code
		})
		// By default, a GET route requires the read role, and any other route requires the operate role.
		exceptions := map[string][]string{
			"": {"GET /healthz", "GET /metrics", "GET /readyz", "GET /servingz"},
			"read": {"POST /cache/purge-preview", "POST /directory/blend-lookup", "POST /directory/diagnose",
				"POST /directory/lookup"},
			"query": {"GET /instances", "POST /directory/match", "POST /tokenize"},
			"admin": {"GET /admin/backup", "GET /loglevel", "POST /admin/chunk-size", "POST /admin/join",
				"POST /admin/leave", "POST /admin/restore", "POST /admin/snapshot", "POST /admin/transfer"},
		}
		found := map[string][]string{}
		for _, operation := range doc.Operations() {
			role := doc.Operation(operation).Role()
			defaultRole := "operate"
			if strings.HasPrefix(operation, "GET ") {
				defaultRole = "read"
			}
			if role != defaultRole {
				found[role] = append(found[role], operation)
			}
		}
		for role, want := range exceptions {
			if !slices.Equal(found[role], want) {
				t.Errorf("role %q: got routes %q, want %q", role, found[role], want)
			}
		}
		if len(found) != len(exceptions) {
			t.Errorf("got exceptions %q, want %q", found, exceptions)
		}
	})
}
