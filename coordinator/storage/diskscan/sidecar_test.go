package diskscan

import (
	"errors"
	"io/fs"
	"testing"
	"time"
)

// fakePurges has one open search, unless it is empty, and records the latest check-in.
type fakePurges struct {
	search  string
	checkIn CheckIn
	err     error
}

func (p *fakePurges) Running() (bool, error) { return p.search != "", nil }

func (p *fakePurges) CheckIn(c CheckIn) ([]Search, error) {
	if p.err == nil {
		p.checkIn = c
	}
	return []Search{{ID: p.search, Model: "m"}}, p.err
}

func TestSidecar_AnswersSearches(t *testing.T) {
	purges := &fakePurges{}
	path := t.TempDir()
	now := time.Unix(1, 0)
	var openErr error
	sidecar := Sidecar{
		Scan: Scan{
			Cluster: emptyIndex{}, Force: true,
			// Time also passes between two readings of the clock.
			Now: func() time.Time {
				now = now.Add(700 * time.Millisecond)
				return now
			},
			Sleep: func(d time.Duration) {
				if d <= 0 {
					t.Fatalf("got a pause of %v", d)
				}
				now = now.Add(d / 4)
			},
		},
		Open: func() (Directory, error) {
			dir, err := Open(path)
			return dir, errors.Join(err, openErr)
		},
		Purges: purges,
	}
	wait := func(wantEarly bool) {
		t.Helper()
		began := now
		sidecar.Wait(t.Context(), time.Hour)
		if isEarly := now.Sub(began) < time.Hour; isEarly != wantEarly {
			t.Fatalf("the sidecar has waited for %v", now.Sub(began))
		}
	}
	wantResult := func(want SearchResult) {
		t.Helper()
		if got := purges.checkIn.Results; len(got) != 1 || got[0] != want {
			t.Fatalf("got the results %+v, want %+v", got, want)
		}
	}
	wait(false) // There is no search yet.

	// A search ends the wait. The directory cannot be opened, so its result is that error.
	purges.search = "first"
	openErr = fs.ErrNotExist
	wait(true)
	_, _ = sidecar.Run(t.Context())
	wantResult(SearchResult{ID: "first", Error: fs.ErrNotExist.Error()})

	// The next scan replaces the error, and its result outlasts a failed check-in.
	openErr, purges.err = nil, errors.New("no leader")
	_, _ = sidecar.Run(t.Context())
	purges.err = nil
	wait(false)
	wantResult(SearchResult{ID: "first", AllVariants: true})

	// A search that opens during a scan needs another one.
	purges.search = "second"
	_, _ = sidecar.Run(t.Context())
	wait(true)
	_, _ = sidecar.Run(t.Context())
	wantResult(SearchResult{ID: "second", AllVariants: true})
}
