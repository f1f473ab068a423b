package servers

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/registry"
)

// hangServer makes all requests to a server hang, and returns the number of requests to the others.
func (f *jobFleet) hangServer(hung string) *atomic.Int64 {
	others := new(atomic.Int64)
	f.setIntercept(func(server string, r *http.Request, _ *plan.Prompt) (*http.Response, error) {
		if server == hung {
			return hang(server, r)
		}
		others.Add(1)
		return nil, nil
	})
	return others
}

func TestHungServer_LeavesRoomForOthers(t *testing.T) {
	for name, send := range map[string]func(*jobFleet, Move) error{
		"moves": func(f *jobFleet, m Move) error { return f.Move(f.t.Context(), m) },
		"prefetches": func(f *jobFleet, m Move) error {
			r := Request{EventID: m.EventID, Kind: registry.CommandPrefetch, Server: m.To, Prompt: m.Prompt}
			return second(f.Prefetch(f.t.Context(), r))
		},
		"deletes": func(f *jobFleet, m Move) error {
			r := Request{EventID: m.EventID, Kind: registry.CommandDelete, Server: m.To, Prompt: m.Prompt, Tier: "l1"}
			return second(f.Delete(f.t.Context(), r, Selection{Keys: m.Keys, Chunks: 1}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withJobFleet(t, 3, nil, func(f *jobFleet) {
				f.onServer(0).store(onePrompt(1))
				toHung := f.newMove("", 0, 1, testPrompt(1))
				f.hangServer(toHung.To)
				results := make(chan error, 1000)
				for i := range cap(results) {
					m := toHung
					m.EventID = fmt.Sprint(i)
					go func() { results <- send(f, m) }()
				}
				synctest.Wait()
				began := time.Now()
				if err := <-results; !errors.Is(err, lifecycle.ErrBusy) || !strings.Contains(err.Error(), toHung.To) {
					t.Errorf("hung server: got %v, want ErrBusy with its name", err)
				}
				err := send(f, f.newMove("healthy", 0, 2, testPrompt(1)))
				if took := time.Since(began); err != nil || took > time.Second {
					t.Errorf("healthy server: got %v after %v, want success within a second", err, took)
				}
			})
		})
	}
}

func TestHungServer_DoesNotStopTheCleanupOfPrefetches(t *testing.T) {
	withJobFleet(t, 2, nil, func(f *jobFleet) {
		m := f.newMove("", 0, 1, testPrompt(1))
		hung, healthy := m.From, m.To
		polls := f.hangServer(hung)
		for i := range 4096 {
			client.Abandon(f.opts.Client, hung, fmt.Sprint(i))
		}
		client.Abandon(f.opts.Client, healthy, "r")
		time.Sleep(time.Minute)
		if got := polls.Load(); got != 1 {
			t.Errorf("got %d polls of the healthy server, want 1", got)
		}
	})
}

func TestHungWriter_DelaysOnlyTheFirstDelete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "healthy", "hung")
		f.store(chunks.Holder{Instance: "healthy", Incarnation: 1, Backend: "fs_native", Shared: true}, "", "01")
		f.store(chunks.Holder{Instance: "hung", Incarnation: 1, Backend: "fs_native", Shared: true}, "", "02")
		f.servers["hung"].respond = func(_ http.ResponseWriter, r *http.Request) bool {
			<-r.Context().Done()
			return true
		}
		defer f.lead()()
		keys := []chunks.Key{keyOf("02")}
		for i, want := range []time.Duration{writerTimeout(1), 0} {
			r := Request{EventID: fmt.Sprint(i), Kind: registry.CommandDelete, Server: "healthy", Tier: "all"}
			began := time.Now()
			got, err := f.Delete(t.Context(), r, Selection{Keys: keys, Chunks: 1})
			if took := time.Since(began); err != nil || got.Deleted != 1 || took != want {
				t.Errorf("got %+v, %v after %v, want 1 deleted key after %v", got, err, took, want)
			}
			record, _ := f.opts.Registry().Event(r.EventID)
			if !strings.Contains(fmt.Sprint(record.Warnings), `"hung"`) {
				t.Errorf("got the warnings %q, want one that names the writer", record.Warnings)
			}
		}
	})
}
