package e2e

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// releasedData holds a data directory for each release and log store, together with that release's responses. The
// recordings never change, and every later build must be able to open them.
const releasedData = "../../testdata/released/directories"

// releasedDir describes a recorded data directory: the digest of the state at a log index, and the REST responses.
type releasedDir struct {
	LogStore string         `json:"log_store"`
	NodeID   string         `json:"node_id"`
	Index    uint64         `json:"index"`
	Digest   string         `json:"digest"`
	Prompt   map[string]int `json:"prompt"`            // tokens that each instance has of releasedPrompt
	Shown    any            `json:"shown"`             // answersOfRelease, without times
	Servers  []string       `json:"servers,omitempty"` // MP servers that were registered
	// Coordinator holds responses of the port for MP servers, by path.
	Coordinator map[string]any `json:"coordinator,omitempty"`
	// Chunks lists chunks whose token IDs the replica had.
	Chunks []releasedChunk `json:"chunks,omitempty"`
}

// releasedChunk is a chunk of 256 consecutive token IDs.
type releasedChunk struct {
	Key        any   `json:"key"`
	FirstToken int64 `json:"first_token"`
}

// fieldLevels gives the format level of the state's fields that the first release lacks. Data of a lower level cannot
// have them.
var fieldLevels = map[string]int{
	"State.Workers.Unverified":            registry.Level4,
	"State.Events.Event.Remaining":        registry.Level8,
	"State.Events.Event.Warnings":         registry.Level8,
	"State.Events.Event.Options.Recorded": registry.Level11,
	"State.Events.Event.Options.Copy":     registry.Level11,
	"State.Events.Event.Options.All":      registry.Level11,
	"State.Events.Event.Options.TTL":      registry.Level11,
	"State.Workers.Plugin":                registry.Level9,
	"State.Workers.ReleasesPins":          registry.Level10,
	"State.Workers.SeparatesScopes":       registry.Level11,
	"State.Workers.PluginProtocol":        registry.Level12,
	"State.Workers.RegistrationID":        registry.Level13,
	"State.MarkSets":                      registry.Level8,
}

// releasedPrompt is what the first simulated engine and MP server store at the start.
var releasedPrompt = tokenSequence(0, 1024)

// tokenSequence returns count consecutive token IDs.
func tokenSequence(first, count int64) (tokens []int64) {
	for i := range count {
		tokens = append(tokens, first+i)
	}
	return tokens
}

// TestReleased_DataOpensWhole opens the data directories of all releases. Every log entry and snapshot must be
// readable, the state must have the recorded digest, and lookups and listings must return the recorded responses.
//
//test:tier gate
func TestReleased_DataOpensWhole(t *testing.T) {
	t.Parallel()
	files, err := filepath.Glob(filepath.Join(releasedData, "*.json"))
	if err != nil || len(files) == 0 {
		t.Fatalf("no data in %s (%v)", releasedData, err)
	}
	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".json"), func(t *testing.T) {
			t.Parallel()
			var want releasedDir
			text, err := os.ReadFile(file)
			if err == nil {
				err = json.Unmarshal(text, &want)
			}
			if err != nil {
				t.Fatal(err)
			}
			dir := defaultDataParent(t, []string{"--log-store", want.LogStore})
			if out, err := exec.Command("tar", "-xzf", strings.TrimSuffix(file, ".json")+".tar.gz", "-C",
				dir).CombinedOutput(); err != nil {
				t.Fatalf("unpack: %v %s", err, out)
			}
			log := openOffline(t, dir)
			whole := log.replayWhole(t, want.Index, true, func() int { return 64 })
			log.close(t)
			if _, got := whole.Digest(); got.String() != want.Digest {
				t.Errorf("the state at index %d has digest %s, want %s", want.Index, got, want.Digest)
			}
			st := whole.Registry().State()
			wantEveryFieldRecorded(t, st)

			// Start the recorded replica alone, as an operator would after losing the other two.
			port := FreePorts(t, 1)
			r := newReplica(t, Options{DataDir: dir,
				Args: []string{"--log-store", want.LogStore, "--coordinator-port", fmt.Sprint(port)}})
			peers := fmt.Sprintf(`[{"id": %q, "address": %q}]`, want.NodeID, r.PeerAddr())
			if err := os.WriteFile(filepath.Join(dir, "peers.json"), []byte(peers), 0o600); err != nil {
				t.Fatal(err)
			}
			r.launch()
			r.AwaitReady()
			c := newClient(t, r)
			Eventually(t, readyTimeout, "what the release answered", func() error {
				prompt, shown, err := answersOfRelease(c)
				if err == nil && !reflect.DeepEqual(prompt, want.Prompt) {
					err = fmt.Errorf("the prompt is found at %v, want %v", prompt, want.Prompt)
				}
				if err == nil && !containsJSON(withoutNewOperations(shown, want.Shown), want.Shown) {
					got, _ := json.Marshal(shown)
					should, _ := json.Marshal(want.Shown)
					err = fmt.Errorf("shows\n%s\nwant\n%s", got, should)
				}
				return err
			})
			for path, recorded := range want.Coordinator {
				Eventually(t, readyTimeout, "GET "+path, func() error {
					status, body := doRequest(t, http.MethodGet, "http://"+addr(port)+path, "")
					if status != http.StatusOK || !containsJSON(parse(t, body), recorded) {
						return fmt.Errorf("got %d %s, want at least %s", status, body, asJSON(t, recorded))
					}
					return nil
				})
			}
			for _, chunk := range want.Chunks {
				request := asJSON(t, map[string]any{"keys": []any{chunk.Key}})
				ids := tokenSequence(chunk.FirstToken, 256)
				Eventually(t, readyTimeout, "the token IDs of a chunk", func() error {
					_, body := doRequest(t, http.MethodPost, "http://"+addr(port)+"/directory/lookup", request)
					if !strings.Contains(body, `"token_ids":`+asJSON(t, ids)) {
						return fmt.Errorf("got %s, want the token IDs from %d on", body, chunk.FirstToken)
					}
					return nil
				})
			}
			if st.Level >= registry.Level6 {
				wantSplitStores(t, "http://"+addr(port))
			}
			// A new MP server registers alongside the recorded ones, and all of them survive a restart.
			registerMP(t, "http://"+addr(port), "mp")
			r.Kill()
			r.Restart()
			Eventually(t, readyTimeout, "the MP servers", func() error {
				got := slices.Sorted(slices.Values(listed(t, "http://"+addr(port))))
				wantServers := append([]string{"mp"}, want.Servers...)
				slices.Sort(wantServers)
				if !slices.Equal(got, wantServers) {
					return fmt.Errorf("%v, want mp and %v", got, want.Servers)
				}
				return nil
			})
			if _, _, err := answersOfRelease(c); err != nil {
				t.Error(err)
			}
		})
	}
}

// wantEveryFieldRecorded checks that a recording sets every field of the state that its format level has. Otherwise
// the digest would not show whether this build reads the field correctly.
func wantEveryFieldRecorded(t *testing.T, st registry.State) {
	t.Helper()
	// From 0.8.0, a move whose chunks do not arrive fails, instead of awaiting its confirmation.
	failsMoves := slices.ContainsFunc(st.Events, func(e registry.EventEntry) bool { return e.Cause == "not_arrived" })
	for _, path := range zeroFields(reflect.ValueOf(st)) {
		if failsMoves && path == "State.Events.Event.Confirm" {
			continue
		}
		if path == "State.Retired" { // see TestReleased_FullHistoryOpensWhole
			continue
		}
		if st.Level >= fieldLevels[path] {
			t.Errorf("the recording never sets %s", path)
		}
	}
}

// wantSplitStores checks that each of the four zones of level6Writer is still a pool with its own keys.
func wantSplitStores(t *testing.T, url string) {
	t.Helper()
	_, body := doRequest(t, http.MethodGet, url+"/storage", "")
	var sizes []string
	for _, pool := range parse(t, body).(map[string]any)["pools"].([]any) {
		if fields := pool.(map[string]any); strings.HasPrefix(fmt.Sprint(fields["name"]), "shared/fs_native") {
			sizes = append(sizes, fmt.Sprint(fields["keys"]))
		}
	}
	if !slices.Equal(sizes, []string{"16", "16", "16", "16"}) {
		t.Errorf("got %s, want four shared pools with 16 keys each", body)
	}
}

// withoutNewOperations removes the drains and evictions that were not recorded. The new leader starts
// them when the data has a running drain or a tenant over its quota.
func withoutNewOperations(shown, recorded any) any {
	listing := func(all any) map[string]any { return all.(map[string]any)["/events"].(map[string]any) }
	recordedIDs := map[any]bool{}
	for _, operation := range listing(recorded)["events"].([]any) {
		recordedIDs[operation.(map[string]any)["event_id"]] = true
	}
	operations, _ := listing(shown)["events"].([]any)
	operations = slices.DeleteFunc(operations, func(operation any) bool {
		fields := operation.(map[string]any)
		return !recordedIDs[fields["event_id"]] && (fields["kind"] == "drain" || fields["kind"] == "evict")
	})
	// A recording may have only the first page, which lacks the oldest operations.
	listing(shown)["events"] = operations[:min(len(operations), len(listing(recorded)["events"].([]any)))]
	listing(shown)["more"] = listing(recorded)["more"]
	return shown
}

// containsJSON reports whether the decoded JSON value got equals want, except that its objects may have more fields.
func containsJSON(got, want any) bool {
	switch want := want.(type) {
	case map[string]any:
		g, ok := got.(map[string]any)
		for k, v := range want {
			ok = ok && containsJSON(g[k], v)
		}
		return ok
	case []any:
		g, ok := got.([]any)
		return ok && slices.EqualFunc(g, want, containsJSON)
	}
	return reflect.DeepEqual(got, want)
}

// answersOfRelease returns the responses that a recording keeps: the lookup of releasedPrompt, and the listings of
// instances and events by path.
func answersOfRelease(c *client) (prompt map[string]int, shown any, err error) {
	if prompt, err = c.lookup(releasedPrompt); err != nil {
		return nil, nil, err
	}
	all := map[string]any{}
	for path, query := range map[string]string{"/instances": "", "/events": "?limit=1000"} {
		var v any
		if err := c.getJSON(path+query, &v); err != nil {
			return nil, nil, err
		}
		all[path] = withoutVolatileFields(v)
	}
	return prompt, all, nil
}

// withoutVolatileFields removes the fields of a response that change without a log entry, or with a new leader.
func withoutVolatileFields(v any) any {
	switch v := v.(type) {
	case map[string]any:
		for k := range v {
			if strings.HasSuffix(k, "_time") || strings.HasSuffix(k, "_us") ||
				slices.Contains([]string{"liveness", "sync_state", "status", "detail", "cause", "leased_gb"}, k) {
				delete(v, k)
				continue
			}
			v[k] = withoutVolatileFields(v[k])
		}
	case []any:
		for i := range v {
			v[i] = withoutVolatileFields(v[i])
		}
	}
	return v
}

// zeroFields returns the paths of all fields that are zero wherever they occur.
func zeroFields(v reflect.Value) []string {
	filled := map[string]bool{}
	var walk func(path string, v reflect.Value)
	walk = func(path string, v reflect.Value) {
		switch v.Kind() {
		case reflect.Pointer:
			filled[path] = filled[path] || !v.IsNil()
			if !v.IsNil() {
				walk(path, v.Elem())
			}
		case reflect.Struct:
			for i := range v.NumField() {
				walk(path+"."+v.Type().Field(i).Name, v.Field(i))
			}
		case reflect.Slice:
			filled[path] = filled[path] || v.Len() > 0
			for i := range v.Len() {
				walk(path, v.Index(i))
			}
		default:
			filled[path] = filled[path] || !v.IsZero()
		}
	}
	walk("State", v)
	var out []string
	for path, isFilled := range filled {
		if !isFilled {
			out = append(out, path)
		}
	}
	slices.Sort(out)
	return out
}

// TestReleased_BackupsRestore restores the backup of every released format level into an empty directory, and into a
// running cluster. Both must serve its chunks and quotas at the newest level.
//
//test:tier gate
func TestReleased_BackupsRestore(t *testing.T) {
	t.Parallel()
	for level := registry.Level2; level <= previousLevel; level++ {
		t.Run(fmt.Sprint("level ", level), func(t *testing.T) {
			t.Parallel()
			name := fmt.Sprint("../../testdata/backups/level", level)
			var want struct {
				Engines struct{ Chunks int64 }
				Servers struct{ Quotas int } `json:"mp_servers"`
			}
			description, err := os.ReadFile(name + ".json")
			if err == nil {
				err = json.Unmarshal(description, &want)
			}
			if err != nil {
				t.Fatal(err)
			}
			for _, replace := range []bool{false, true} {
				dir, port := filepath.Join(defaultDataParent(t, nil), "data"), FreePorts(t, 1)
				if !replace {
					wantCLI(t, "", 0, nil, "restore", name+".backup", "--data-dir", dir)
				}
				r := Start(t, Options{DataDir: dir, Args: []string{"--coordinator-port", fmt.Sprint(port)}})
				if replace {
					id := parse(t, text(t, r, "/admin/status")).(map[string]any)["cluster_id"].(string)
					wantCLI(t, r.URL(""), 0, nil, "restore", name+".backup", "--replace", id)
				}
				var got Status
				if err := newClient(t, r).getJSON("/admin/status", &got); err != nil {
					t.Fatal(err)
				}
				_, quotas := doRequest(t, http.MethodGet, "http://"+addr(port)+"/quota", "")
				if got.FormatLevel != registry.NewestLevel || got.Keys != want.Engines.Chunks ||
					strings.Count(quotas, `"quota_exists":true`) != want.Servers.Quotas {
					t.Errorf("replace %t: got level %d, %d chunks and the quotas %s, want %+v", replace,
						got.FormatLevel, got.Keys, quotas, want)
				}
				r.Kill()
			}
		})
	}
}
