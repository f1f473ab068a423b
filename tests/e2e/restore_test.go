package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

// countingMPServer confirms and counts every delete. It counts all requests on the connections that are opened after
// countRequests.
type countingMPServer struct {
	port       int
	isCounting atomic.Bool
	requests   atomic.Int64
	deletes    atomic.Int64
}

// isCountedKey is the context key of whether a connection's requests are counted.
type isCountedKey struct{}

func startCountingMPServer(t *testing.T) *countingMPServer {
	s := &countingMPServer{}
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Context().Value(isCountedKey{}) == true {
			s.requests.Add(1)
		}
		if r.Method == http.MethodDelete {
			s.deletes.Add(1)
		}
		fmt.Fprint(w, `{"deleted":1,"skipped":0,"ok":true}`)
	}))
	server.Config.ConnContext = func(ctx context.Context, _ net.Conn) context.Context {
		return context.WithValue(ctx, isCountedKey{}, s.isCounting.Load())
	}
	server.Start()
	t.Cleanup(server.Close)
	s.port = server.Listener.Addr().(*net.TCPAddr).Port
	return s
}

// countRequests begins to count. A replica that was killed may have a request on its way, but connections are accepted
// in order, so one of our own follows the last of that replica's.
func (s *countingMPServer) countRequests(t *testing.T) {
	doRequest(t, http.MethodGet, fmt.Sprint("http://127.0.0.1:", s.port), "")
	s.isCounting.Store(true)
}

// The backup has two MP servers whose tenant is over its quota. After the restore and a restart, one of
// them comes back at a new address. Its eviction shows that the restored cluster is running passes.
func TestRestore_SendsOnlyToServersThatRegisteredAgain(t *testing.T) {
	t.Parallel()
	restoreBothWays(t, Binary(t), registry.NewestLevel)
}

// The same holds for backups from below format level 4, which introduced unverified registrations.
func TestUpgrade_RestoreSendsOnlyToServersThatRegisteredAgain(t *testing.T) {
	testutil.SkipUnlessLong(t)
	for _, level := range []int{registry.Level2, registry.Level3} {
		t.Run(fmt.Sprint("level ", level), func(t *testing.T) {
			restoreBothWays(t, Released(t, release015), level)
		})
	}
}

// restoreBothWays restores a backup that a binary writes at a format level: into an empty directory, and into a running
// cluster.
func restoreBothWays(t *testing.T, binary string, level int) {
	for name, replace := range map[string]bool{"empty directory": false, "replace": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			expect := func(r *Replica, method, path, body string, want int) string {
				t.Helper()
				status, response := doRequest(t, method, r.URL(path), body)
				if status != want {
					t.Fatalf("%s %s: got %d %s, want %d", method, path, status, response, want)
				}
				return response
			}
			register := func(r *Replica, id string, s *countingMPServer) {
				t.Helper()
				body := fmt.Sprintf(`{"instance_id":%q,"ip":"127.0.0.1","http_port":%d}`, id, s.port)
				expect(r, http.MethodPost, "/instances", body, http.StatusOK)
			}
			options := func(level int, evictionInterval string) Options {
				return Options{Coordinator: true, Args: []string{"--format-level", fmt.Sprint(level),
					"--eviction-check-interval", evictionInterval, "--instance-timeout", "600"}}
			}

			originalOptions := options(level, "1h")
			originalOptions.Binary = binary
			original := Start(t, originalOptions)
			restoredAddresses := map[string]*countingMPServer{}
			for i, id := range []string{"moved", "foreign"} {
				restoredAddresses[id] = startCountingMPServer(t)
				register(original, id, restoredAddresses[id])
				expect(original, http.MethodPost, "/events", fmt.Sprintf(`{"batches":[{"instance_id":%q,
					"incarnation":1,"seq":1,"event_type":"store","tier":"l2","backend":"fs","entries":[{
					"size_bytes":100,"key":{"chunk_hash_hex":"%064x","model_name":"m","kv_rank":16777472,
					"cache_salt":"t"}}]}]}`, id, i), http.StatusOK)
			}
			expect(original, http.MethodPut, "/quota/t", `{"limit_gb":0}`, http.StatusOK)
			backup := filepath.Join(t.TempDir(), "backup")
			wantCLI(t, original.URL(""), 0, nil, "backup", backup)
			original.Kill()
			for _, s := range restoredAddresses {
				s.countRequests(t)
			}

			restoredOptions := options(registry.NewestLevel, "100ms")
			if !replace {
				restoredOptions.DataDir = filepath.Join(t.TempDir(), "data")
				wantCLI(t, "", 0, nil, "restore", backup, "--data-dir", restoredOptions.DataDir)
			}
			restored := Start(t, restoredOptions)
			if replace {
				var status struct {
					ClusterID string `json:"cluster_id"`
				}
				response := expect(restored, http.MethodGet, "/admin/status", "", http.StatusOK)
				if err := json.Unmarshal([]byte(response), &status); err != nil {
					t.Fatal(err)
				}
				wantCLI(t, restored.URL(""), 0, nil, "restore", backup, "--replace", status.ClusterID)
			}
			Eventually(t, readyTimeout, "the restored registrations are marked", func() error {
				response := expect(restored, http.MethodGet, "/instances", "", http.StatusOK)
				if strings.Count(response, `"instance_id"`) != 2 || strings.Count(response, `"unverified":true`) != 2 {
					return fmt.Errorf("got %s, want 2 servers, both unverified", response)
				}
				return nil
			})
			expect(restored, http.MethodPost, "/admin/snapshot", "", http.StatusOK)
			restored.Kill()
			restored.Restart()

			expect(restored, http.MethodPut, "/instances/moved/heartbeat", "", http.StatusNotFound)
			newAddress := startCountingMPServer(t)
			register(restored, "moved", newAddress)
			expect(restored, http.MethodPut, "/instances/moved/heartbeat", "", http.StatusOK)
			Eventually(t, readyTimeout, "an eviction at the new address", func() error {
				if newAddress.deletes.Load() == 0 {
					return fmt.Errorf("got no delete on port %d", newAddress.port)
				}
				return nil
			})
			for id, s := range restoredAddresses {
				if got := s.requests.Load(); got > 0 {
					t.Errorf("the restored address of %s got %d requests, want none", id, got)
				}
			}
		})
	}
}
