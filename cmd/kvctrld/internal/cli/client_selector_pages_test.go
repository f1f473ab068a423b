package cli

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
)

// A small tenant is not on the first page of GET /directory/models. Commands find it by a filter or by its prompt.
func TestCommandsFindATenantBeyondTheFirstPageOfModels(t *testing.T) {
	const small = `{"model_name":"m","cache_salt":"small","world_size":2}`
	var page []string
	for i := range 1000 {
		page = append(page, fmt.Sprintf(`{"model_name":"m","cache_salt":"user-%d","world_size":2}`, i))
	}
	var lastRequest atomic.Value
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, _ := io.ReadAll(r.Body)
		switch {
		case r.URL.Path == "/admin/status":
			fmt.Fprintf(w, `{"leader":{"node_id":"n1"},"servers":1,"plane":"mp_servers","ports":{"mp_servers":%s}}`,
				portOf("http://"+r.Host))
		case r.URL.Path == "/directory/models" && r.URL.Query().Get("cache_salt") == "small":
			fmt.Fprintf(w, `{"total":1,"models":[%s]}`, small)
		case r.URL.Path == "/directory/models":
			fmt.Fprintf(w, `{"total":1101,"models":[%s]}`, strings.Join(page, ","))
		case r.URL.Path == "/directory/diagnose":
			fmt.Fprintf(w, `{"holders":[%s]}`, small)
		default:
			lastRequest.Store(string(body))
			fmt.Fprint(w, `{"requested":1}`)
		}
	}))
	defer server.Close()

	for _, command := range []string{"lookup", "pin"} {
		for _, flags := range [][]string{{"--model", "m", "--salt", "small"}, {"--model", "m"}, nil} {
			lastRequest.Store("")
			_, _, stderr := kvctrld(slices.Concat([]string{command, "--tokens", "1", "--addr", server.URL}, flags)...)
			got := lastRequest.Load().(string)
			namesRanks := strings.Contains(got, `"world_size":2`) // A pin covers any number of ranks.
			if !strings.Contains(got, `"cache_salt":"small"`) || namesRanks != (command == "lookup") {
				t.Errorf("%s %q: got request %q (%s), want the small tenant", command, flags, got, stderr)
			}
		}
	}
}
