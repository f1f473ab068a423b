//test:tier gate
package e2e

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil/apidoc"
)

// TestAccess_Follower checks that a follower requires the documented role for every route of both planes, including
// the routes that it forwards to the leader.
func TestAccess_Follower(t *testing.T) {
	t.Parallel()
	own := filepath.Join(t.TempDir(), "own")
	if err := os.WriteFile(own, []byte("read"), 0o600); err != nil {
		t.Fatal(err)
	}
	flags := []string{"--auth-file", apidoc.AuthFile(t), "--token-file", own}
	leader := Start(t, Options{Args: flags})
	port := FreePorts(t, 1)
	follower := Start(t,
		Options{Args: append(flags, "--join", leader.URL(""), "--no-vote", "--coordinator-port", strconv.Itoa(port))})
	client := &http.Client{Timeout: readyTimeout, Transport: &http.Transport{}}
	defer client.CloseIdleConnections()
	for _, base := range []string{follower.URL(""), "http://" + addr(port)} {
		ask := func(method, path, token string) (status int, body []byte) {
			req, err := http.NewRequest(method, base+path, nil)
			if err != nil {
				t.Fatal(err)
			}
			if token != "" {
				req.Header.Set("Authorization", "Bearer "+token)
			}
			resp, err := client.Do(req)
			if err != nil {
				t.Fatal(err)
			}
			defer resp.Body.Close()
			if body, err = io.ReadAll(resp.Body); err != nil {
				t.Fatal(err)
			}
			return resp.StatusCode, body
		}
		_, text := ask("GET", "/openapi.json", "read")
		apidoc.Read(t, text).Access(t, func(method, path, token string) int {
			status, _ := ask(method, path, token)
			return status
		})
	}
}
