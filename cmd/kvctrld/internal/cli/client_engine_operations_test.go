package cli

import (
	"encoding/json"
	"strings"
	"testing"
)

// The ID is the idempotency key that makes a retry on another replica safe.
func TestEngineOperations_CarryAUniqueOperationID(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/clear": `{"event_id":"E","num_tokens":1}`})
	for range 2 {
		checkSuccess(t, "", "clear", "i", "--addr", r.URL)
	}
	ids := map[string]bool{}
	for _, g := range r.requests {
		var body struct {
			ID string `json:"event_id"`
		}
		if err := json.Unmarshal([]byte(g[strings.Index(g, "{"):]), &body); err != nil {
			t.Fatal(err)
		}
		if !strings.HasPrefix(body.ID, "Clear") {
			t.Errorf("got operation ID %q, want the prefix Clear", body.ID)
		}
		ids[body.ID] = true
	}
	if len(ids) != 2 {
		t.Errorf("got operation IDs %v, want two different IDs", ids)
	}
}

func TestOperations_FailWithTheCauseIfNoChunkIsAffected(t *testing.T) {
	// wantFailure runs a command with a short prompt, and checks that its only output is an error with the cause.
	wantFailure := func(t *testing.T, url, args, cause string) {
		t.Helper()
		code, stdout, stderr := kvctrld(append(strings.Fields(args), "--tokens", "1", "--addr", url)...)
		if code != exitFailed || stdout != "" || !strings.Contains(stderr, cause) {
			t.Errorf("%s: got exit code %d, stdout %q and stderr %q, want 1 and only an error with %q",
				args, code, stdout, stderr, cause)
		}
	}
	const oneModel = `{"models":[{"model_name":"m","world_size":1}]}`

	t.Run("engines", func(t *testing.T) {
		const zeroTokens = `{"event_id":"E1","num_tokens":0}`
		r := startFakeReplica(t, 200, map[string]string{
			"/pin":        zeroTokens,
			"/move":       zeroTokens,
			"/compress":   zeroTokens,
			"/decompress": zeroTokens,
			"/clear":      zeroTokens,
			"/diagnose": `{"reasons":[` +
				`{"code":"short_prompt","detail":"it is shorter than a chunk","advice":"ask for more"}]}`,
		})
		for args, pastTense := range map[string]string{
			"pin a":           "pinned",
			"move a b --copy": "copied",
			"move a b":        "moved",
			"compress a":      "compressed",
			"decompress a":    "decompressed",
		} {
			wantFailure(t, r.URL, args, pastTense+" 0 tokens (operation E1): it is shorter than a chunk. ask for more")
			if request := r.requests[len(r.requests)-1]; !strings.Contains(request, `"instance_id":"a"`) {
				t.Errorf("%s: got request %s, want a diagnosis of instance a", args, request)
			}
		}
		checkSuccess(t, "", "clear", "a", "--addr", r.URL) // Clearing an empty backend succeeds.
	})

	t.Run("MP servers", func(t *testing.T) {
		url, _ := startFakeCoordinator(t, map[string]string{
			"GET /directory/models":  oneModel,
			"POST /cache/pins":       `{"requested":0,"status":"pinned"}`,
			"DELETE /cache/pins":     `{"requested":0,"status":"unpinned"}`,
			"POST /cache/delete":     `{"requested":0}`,
			"POST /cache/prefetches": `{"request_id":"","chunks":0}`,
		})
		for _, args := range []string{"pin", "unpin", "delete mp-0", "prefetch mp-0"} {
			wantFailure(t, url, args, "shorter than a chunk")
		}
	})

	t.Run("prefetch that finds nothing", func(t *testing.T) {
		url, _ := startFakeCoordinator(t, map[string]string{
			"GET /directory/models":        oneModel,
			"POST /cache/prefetches":       `{"request_id":"r","chunks":2}`,
			"GET /cache/prefetches/mp-0/r": `{"status":"completed","found_keys":0,"total_keys":2}`,
		})
		for _, args := range []string{"prefetch mp-0", "prefetch mp-0 --json"} {
			wantFailure(t, url, args, "nothing was loaded: mp-0")
		}
	})
}
