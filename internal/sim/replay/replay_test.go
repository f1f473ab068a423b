package replay

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simserver"
)

const trace = `{"timestamp": 0, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
{"timestamp": 100, "input_length": 1400, "output_length": 5, "hash_ids": [0, 2, 3]}

{"timestamp": 9000, "input_length": 1536, "output_length": 5, "hash_ids": [0, 1, 4]}
{"timestamp": 9001, "input_length": 1030, "output_length": 5, "hash_ids": [0, 2, 5]}
{"timestamp": 30000, "input_length": 1024, "output_length": 5, "hash_ids": [0, 1]}
`

func read(t *testing.T) []Request {
	t.Helper()
	all, err := Read(strings.NewReader(trace))
	if err != nil {
		t.Fatal(err)
	}
	return all
}

func fleet(t *testing.T, o simserver.Options) *Fleet {
	t.Helper()
	o.ID, o.Coordinators, o.Flush = "s", []string{"http://127.0.0.1:1"}, -1
	f, err := NewFleet(2, 100, 1000, o)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// TestWays: the first prompt takes 1.024 s, so that the second one goes to the other server, and those after it where
// their beginnings are.
func TestWays(t *testing.T) {
	for _, c := range []struct {
		way  Way
		had  int
		last time.Duration // the longest wait
	}{
		{Perfect{}, 1024 + 1024 + 1024, 1400 * time.Millisecond},
		{&InTurn{}, 1024 + 1024 + 1024, 1400 * time.Millisecond},
		{ByHash{}, 512 + 1024 + 1024 + 1024, 1812 * time.Millisecond},
	} {
		r, err := fleet(t, simserver.Options{}).Play(t.Context(), read(t), c.way, nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.Requests != 5 || r.Tokens != 1024+1400+1536+1030+1024 || r.Had != c.had || r.Waits[4] != c.last {
			t.Errorf("%s: %+v, want %d tokens there and %v", r.Way, r, c.had, c.last)
		}
	}
}

// TestQuery: the router goes on with the next replica, and chooses blindly only if none answers.
func TestQuery(t *testing.T) {
	f := fleet(t, simserver.Options{Model: "m"})
	gone := httptest.NewServer(http.NotFoundHandler())
	gone.Close()
	answers := true
	replica := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var asked struct {
			Model  string  `json:"model_name"`
			Tokens []int64 `json:"token_ids"`
		}
		if err := json.NewDecoder(r.Body).Decode(&asked); err != nil || asked.Model != "m" {
			t.Errorf("%+v: %v", asked, err)
		}
		if !answers {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		type matched struct {
			Longest int `json:"longest_matched"`
		}
		found := map[string]matched{}
		for _, s := range f.servers {
			found[s.ID()] = matched{s.Holds(asked.Tokens)}
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"instances": found})
	}))
	defer replica.Close()
	w := &Query{Addrs: []string{gone.URL, replica.URL}, Model: "m", Restarts: []time.Duration{time.Second}}
	r, err := f.Play(t.Context(), read(t), w, func(at time.Duration) error {
		answers = at < 30*time.Second
		return nil
	})
	if err != nil || r.Had != 3*1024 || r.Blind != 1 {
		t.Errorf("%+v, %v: want what perfect knowledge has, and one blind choice", r, err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := f.Play(ctx, read(t), w, nil); err == nil {
		t.Error("it goes on after its end")
	}
}

func TestRead_Faults(t *testing.T) {
	for line, want := range map[string]string{
		`{"timestamp": 0, "input_length": 1025, "hash_ids": [0, 1]}`:  "line 1: input_length is 1025",
		`{"timestamp": 0, "input_length": 5, "hash_ids": [99999999]}`: "at most",
		`{"timestamp": 0, "input_length": 0, "hash_ids": [1]}`:        "line 1",
		`nonsense`: "line 1",
		`{"timestamp": 9, "input_length": 5, "hash_ids": [1]}` + "\n" +
			`{"timestamp": 0, "input_length": 5, "hash_ids": [1]}`: "line 2",
	} {
		if _, err := Read(strings.NewReader(line)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", line, err, want)
		}
	}
}
