package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

// TestProfiles_OneFleetOfMany checks that a replica detects the hash profile of each engine in a mixed fleet. Its only
// hints are an additional chunk size and the PYTHONHASHSEED in its environment.
func TestProfiles_OneFleetOfMany(t *testing.T) {
	t.Parallel()
	r := Start(t, Options{Args: []string{"--chunk-sizes", "64"}, Env: []string{"PYTHONHASHSEED=4711"}})
	c := newClient(t, r)
	engines := []struct {
		profile string
		size    int
	}{
		{profile: "builtin@0", size: 256},
		{profile: "builtin@seed=4711", size: 256},
		{profile: "sha256_cbor@seed=4711", size: 256},
		{profile: "xxhash@seed=0", size: 64},
		{profile: "builtin-pair@0", size: 64},
	}
	const promptTokens = 512
	prompt := func(first int) []int64 {
		tokens := make([]int64, promptTokens)
		for i := range tokens {
			tokens[i] = int64(1000*first + i)
		}
		return tokens
	}
	shared := prompt(99)
	var workers []*simworker.Worker
	for i, e := range engines {
		w, err := simworker.New(simworker.Options{Instance: fmt.Sprintf("e%d", i), Pull: r.PullAddr(),
			Reply: r.ReplyAddr(), Profile: e.profile, ChunkSize: e.size})
		if err == nil {
			err = w.Start(t.Context())
		}
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() {
			if err := w.Stop(); err != nil {
				t.Error(err)
			}
		})
		workers = append(workers, w)
		w.Store(prompt(i))
	}
	awaitKeys := func(want int) {
		t.Helper()
		Eventually(t, readyTimeout, "the engines' keys in the index", func() error {
			var s struct{ Keys int }
			status, answer, err := c.do(http.MethodGet, "/admin/status", nil)
			if err == nil && status == http.StatusOK {
				err = json.Unmarshal(answer, &s)
			}
			if err == nil && s.Keys != want {
				err = fmt.Errorf("%d keys, want %d", s.Keys, want)
			}
			return err
		})
	}

	// Each engine has stored a prompt of its own.
	keysPerRound := 0 // the keys that the fleet adds when every engine stores one prompt
	for _, e := range engines {
		keysPerRound += promptTokens / e.size
	}
	awaitKeys(keysPerRound)
	for i := range engines {
		hits, err := c.lookup(prompt(i))
		if name := fmt.Sprintf("e%d", i); err != nil || len(hits) != 1 || hits[name] != promptTokens {
			t.Errorf("the first lookup of what %s holds: %v, %v", name, hits, err)
		}
	}

	// Now all engines store the same prompt, and one lookup must find it under every profile.
	for _, w := range workers {
		w.Store(shared)
	}
	awaitKeys(2 * keysPerRound)
	hits, err := c.lookup(shared)
	names := slices.Sorted(maps.Keys(hits))
	if err != nil || !slices.Equal(names, []string{"e0", "e1", "e2", "e3", "e4"}) {
		t.Errorf("lookup of the shared prompt: got %v, %v, want all engines", hits, err)
	}
	for name, tokens := range hits {
		if tokens != promptTokens {
			t.Errorf("%s holds %d tokens of the shared prompt, want %d", name, tokens, promptTokens)
		}
	}

	// The status lists each engine under its profile.
	var s struct {
		Hash struct {
			Mode     string
			Profiles []struct {
				Name      string
				ChunkSize int `json:"chunk_size"`
				Instances []string
			}
		}
	}
	status, answer, err := c.do(http.MethodGet, "/admin/status", nil)
	if err == nil {
		err = json.Unmarshal(answer, &s)
	}
	if err != nil || status != http.StatusOK || s.Hash.Mode != "auto" || len(s.Hash.Profiles) != len(engines) {
		t.Fatalf("status %d %s: %v", status, answer, err)
	}
	for i, e := range engines {
		wantInstances := []string{fmt.Sprintf("e%d", i)}
		found := false
		for _, p := range s.Hash.Profiles {
			if p.Name == e.profile && p.ChunkSize == e.size && slices.Equal(p.Instances, wantInstances) {
				found = true
			}
		}
		if !found {
			t.Errorf("e%d is not listed under %s with chunk size %d: %+v", i, e.profile, e.size, s.Hash.Profiles)
		}
	}
}
