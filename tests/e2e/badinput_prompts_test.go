package e2e

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"testing"
)

// TestBadInput_LongPrompts tests that every route with a prompt enforces its limit before it looks at other fields.
func TestBadInput_LongPrompts(t *testing.T) {
	t.Parallel()
	controller, coordinator := newClient(t, Start(t, Options{})), newClient(t, Start(t, Options{Coordinator: true}))
	for _, group := range []struct {
		send   func(method, path string, body []byte) (int, []byte, error)
		field  string
		limit  int
		routes []string
	}{
		{controller.do, "tokens", 2_097_152, []string{
			"POST /lookup", "POST /diagnose", "POST /pin", "POST /compress", "POST /decompress", "POST /move",
		}},
		{controller.do, "token_ids", 2_097_152, []string{"POST /query"}},
		{coordinator.do, "token_ids", 2_097_152, []string{"POST /query"}},
		{coordinator.do, "token_ids", 1_000_000, []string{
			"POST /directory/lookup", "POST /directory/match", "POST /directory/blend-lookup",
			"POST /directory/diagnose", "POST /cache/pins", "DELETE /cache/pins", "POST /cache/delete",
			"POST /cache/prefetches", "POST /cache/moves",
		}},
		{coordinator.do, "tokens_b64", 1_000_000, []string{
			"POST /directory/match", "POST /directory/blend-lookup", "POST /cache/moves",
		}},
	} {
		body := func(tokens int) []byte {
			if group.field == "tokens_b64" {
				return []byte(`{"tokens_b64":"` + base64.StdEncoding.EncodeToString(make([]byte, 4*tokens)) + `"}`)
			}
			return fmt.Appendf(nil, `{%q:[%s1]}`, group.field, strings.Repeat("1,", tokens-1))
		}
		longest, tooLong := body(group.limit), body(group.limit+1)
		want := fmt.Sprintf("(limit=%d, got=%d)", group.limit, group.limit+1)
		for _, route := range group.routes {
			method, path, _ := strings.Cut(route, " ")
			status, response, err := group.send(method, path, tooLong)
			if err != nil || status != http.StatusBadRequest || !strings.Contains(string(response), want) {
				t.Errorf("%s, %s: got %d %.200s (%v), want 400 %s", route, group.field, status, response, err, want)
			}
		}
		method, path, _ := strings.Cut(group.routes[0], " ")
		if status, response, err := group.send(method, path, longest); err != nil || status == http.StatusBadRequest {
			t.Errorf("%s at the limit: got %d %.200s (%v), want the length accepted", path, status, response, err)
		}
	}
}
