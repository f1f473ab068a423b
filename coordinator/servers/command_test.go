package servers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

func keysOf(n int) []chunks.Key {
	keys := make([]chunks.Key, n)
	for i := range keys {
		keys[i] = chunks.Key{Hash: fmt.Appendf(nil, "%02x", i%256), Model: "m", Rank: 1<<24 | 1<<8}
	}
	return keys
}

// A delete of many keys takes several requests. Repeating it with the same ID returns the recorded result.
func TestDelete_IsOneIdempotentOperation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		r := Request{EventID: "e", Kind: registry.CommandDelete, Server: "a",
			Prompt: Prompt{Model: "m", Tokens: []int64{1}}, Tier: "all", Force: true}
		if _, err := f.Delete(t.Context(), r, keysOf(1), 1, 0); !errors.Is(err, lifecycle.ErrNotLeading) {
			t.Errorf("without a leader: got %v, want ErrNotLeading", err)
		}
		defer f.lead()()
		f.commit(coordinator.EncodePins(1, keysOf(2), 1))
		want := Removed{Chunks: 7, Deleted: 2*MaxDelete + 1, Skipped: 3}
		for range 2 {
			if got, err := f.Delete(t.Context(), r, keysOf(2*MaxDelete+1), 7, 3); err != nil || got != want {
				t.Errorf("got %+v, %v, want %+v", got, err, want)
			}
		}
		if n := strings.Count(f.takeDeletes(), "a all:"); n != 3 {
			t.Errorf("got %d requests, want 3", n)
		}
		if got, known, err := Recorded[Removed](f.state.Registry(), r); !known || err != nil || got != want {
			t.Errorf("Recorded: got %+v, %v, want %+v", got, err, want)
		}
		if n, _ := f.dir.Pins("", "", 0, 10); n != 0 {
			t.Errorf("%d keys are still pinned", n)
		}
		other, conflict := r, (*lifecycle.ConflictError)(nil)
		other.Force = false
		if _, err := f.Delete(t.Context(), other, keysOf(1), 1, 0); !errors.As(err, &conflict) {
			t.Errorf("a different delete with the same ID: got %v, want a ConflictError", err)
		}
		ev, _ := f.state.Registry().Event("e")
		if ev.Kind != registry.CommandDelete || ev.State != registry.EventDone || ev.NumTokens != want.Deleted ||
			ev.Source != (registry.Target{Instance: "a", Location: "all"}) || len(ev.Workers) != 1 {
			t.Errorf("got operation %+v, want a successful delete of %d keys on a", ev, want.Deleted)
		}
	})
}

// Copies whose deletion no server will report are removed from the directory.
func TestDelete_SharedPoolCopyIsDeletedByItsWriter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a", "b")
		f.store(chunks.Holder{Instance: "a", Incarnation: 1, Backend: "fs_native", Shared: true}, "", "0102")
		f.store(chunks.Holder{Instance: "b", Incarnation: 1, Backend: "fs_native", Shared: true}, "", "0304")
		f.store(chunks.Holder{Instance: "b", Incarnation: 2, Backend: "fs_native", Shared: true}, "", "05")
		defer f.lead()()
		var keys []chunks.Key
		for _, hash := range []string{"01", "03", "05"} {
			keys = append(keys, chunks.Key{Hash: []byte(hash), Model: "m", Rank: 1<<24 | 1<<8})
		}
		r := Request{EventID: "e", Kind: registry.CommandDelete, Server: "a",
			Prompt: Prompt{Model: "m", Tokens: []int64{1}}, Tier: "all"}
		if got, err := f.Delete(t.Context(), r, keys, 3, 0); err != nil || got.Deleted != 3 {
			t.Errorf("got %+v, %v, want 3 deleted keys", got, err)
		}
		f.wantDeletesAfter(time.Minute, "both", "a all: 01/0 03/0 05/0; b l2: 03/0 05/0")
		if n := f.numL2Keys(); n != 4 { // 01 and 05 are reported by those who have stored them
			t.Errorf("got %d keys in the directory, want 4", n)
		}
	})
}

func TestDelete_ReachesEveryAdapter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		f.store(chunks.Holder{Instance: "a", Backend: "s3"}, "", "0102")
		f.store(chunks.Holder{Instance: "a", Backend: "fs"}, "", "02")
		defer f.lead()()
		key := func(hash string) chunks.Key { return chunks.Key{Hash: []byte(hash), Model: "m", Rank: 1<<24 | 1<<8} }
		r := Request{EventID: "e", Kind: registry.CommandDelete, Server: "a",
			Prompt: Prompt{Model: "m", Tokens: []int64{1}}, Tier: "all"}
		got, err := f.Delete(t.Context(), r, []chunks.Key{key("01"), key("02")}, 2, 0)
		if err != nil || got.Deleted != 3 {
			t.Errorf("got %+v, %v, want 3 deleted keys", got, err)
		}
		f.wantDeletesAfter(2*time.Second, "all keys, and what the other has", "a fs l2: 02/0; a s3 all: 01/0 02/0")
	})
}

// LMCache reports the missing adapter after it has deleted from L1.
func TestDelete_MissingL2AdapterIsNoError(t *testing.T) {
	for _, detail := range []string{"no L2 adapters configured", "no L2 adapter with type_name='fs'"} {
		synctest.Test(t, func(t *testing.T) {
			f, left := newFleet(t, Eviction{}, "a"), 4
			defer f.lead()()
			f.servers["a"].respond = func(w http.ResponseWriter, _ *http.Request) bool {
				f.mu.Lock()
				defer f.mu.Unlock()
				tier := f.servers["a"].deletes[len(f.servers["a"].deletes)-1]
				deleted := left - 1 // one is locked
				if !strings.HasPrefix(tier, "a l2") {
					left = 1
				}
				if strings.HasPrefix(tier, "a l1") {
					fmt.Fprintf(w, `{"deleted":%d,"skipped":1,"ok":true}`, deleted)
				} else {
					w.WriteHeader(http.StatusServiceUnavailable)
					fmt.Fprintf(w, `{"detail":%q}`, detail)
				}
				return true
			}
			for tier, want := range map[string]Removed{"l2": {Chunks: 4}, "all": {Chunks: 4, Deleted: 3, Skipped: 1}} {
				r := Request{EventID: tier, Kind: registry.CommandDelete, Server: "a",
					Prompt: Prompt{Model: "m", Tokens: []int64{1}}, Tier: tier}
				if got, err := f.Delete(t.Context(), r, keysOf(4), 4, 0); err != nil || got != want {
					t.Errorf("%s, tier %s: got %+v, %v, want %+v", detail, tier, got, err, want)
				}
			}
		})
	}
}

func TestCommand_RecordsStateAndReasonOfFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		defer f.lead()()
		n := 0
		f.servers["a"].respond = func(w http.ResponseWriter, r *http.Request) bool {
			n++
			switch n {
			case 1:
				fmt.Fprint(w, `{"deleted":0,"skipped":0,"ok":false,"error":"adapter timed out"}`)
			case 2:
				return false
			case 4:
				<-r.Context().Done()
			case 5:
				fmt.Fprint(w, "no json")
			case 6:
				fmt.Fprintf(w, `{"request_id":"%s"}`, strings.Repeat("x", 2000))
			default:
				w.WriteHeader(400)
			}
			return true
		}
		for i, tt := range []struct {
			keys        int
			state       registry.EventState
			wantMessage string
		}{
			{1, registry.EventFailed,
				"delete to 'a' failed: the server deleted 0 keys and then failed: adapter timed out"},
			{MaxDelete + 1, registry.EventPartial, "400"},
			{1, registry.EventTimedOut, "the server may still execute it"},
			{0, registry.EventFailed,
				"prefetch submit to 'a' failed: the server responded with 200, but not with the expected JSON"},
			{0, registry.EventPartial, "too long"},
		} {
			r := Request{EventID: fmt.Sprint(i), Kind: registry.CommandDelete, Server: "a"}
			var err error
			if tt.keys > 0 {
				_, err = f.Delete(t.Context(), r, keysOf(tt.keys), 1, 0)
			} else {
				r.Kind = registry.CommandPrefetch
				_, err = f.Prefetch(t.Context(), r)
			}
			var failed *lifecycle.CommandError
			if !errors.As(err, &failed) || failed.Event.State != tt.state ||
				!strings.Contains(err.Error(), tt.wantMessage) {
				t.Errorf("case %d: got %v (%+v), want state %s and %q", i, err, failed, tt.state, tt.wantMessage)
			} else if cause := failed.Event.Cause; strings.Trim(cause, "abcdefghijklmnopqrstuvwxyz_") != "" {
				t.Errorf("case %d: got cause %q, want a snake_case code", i, cause)
			}
		}
		var unknown *UnknownServerError
		_, err := f.Prefetch(t.Context(), Request{EventID: "x", Kind: registry.CommandPrefetch, Server: "it's"})
		if !errors.As(err, &unknown) || err.Error() != `no MP server registered with instance_id="it's"` {
			t.Error(err)
		}
	})
}

func TestPrefetch_IsNotRepeatedByTheNextLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		asked := 0
		f.servers["a"].respond = func(_ http.ResponseWriter, r *http.Request) bool {
			asked++
			<-r.Context().Done()
			return true
		}
		end := f.lead()
		r := Request{EventID: "e", Kind: registry.CommandPrefetch, Server: "a"}
		ended := make(chan error)
		go func() {
			_, err := f.Prefetch(t.Context(), r)
			ended <- err
		}()
		time.Sleep(time.Second)
		end()
		if err := <-ended; !errors.Is(err, lifecycle.ErrOutcomeUnknown) {
			t.Errorf("old leader: got %v, want ErrOutcomeUnknown", err)
		}
		defer f.lead()()
		var failed *lifecycle.CommandError
		_, err := f.Prefetch(t.Context(), r)
		if !errors.As(err, &failed) || failed.Event.State != registry.EventInterrupted || asked != 1 {
			t.Errorf("new leader: got %v after %d requests, want an interrupted operation after 1", err, asked)
		}
	})
}

func TestDelete_ReportsDeletedKeysWhenUnpinFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		defer f.lead()()
		f.commit(coordinator.EncodePins(1, keysOf(1), 1))
		f.state.SetFault(func(_ context.Context, entry []byte) (apply bool, err error) {
			if fsm.Type(entry[0]) == coordinator.TypePins {
				return false, errors.New("no room")
			}
			return true, nil
		})
		_, err := f.Delete(t.Context(),
			Request{EventID: "e", Kind: registry.CommandDelete, Server: "a", Force: true, Tier: "l2"}, keysOf(1), 1, 0)
		var failed *lifecycle.CommandError
		if !errors.As(err, &failed) || failed.Event.State != registry.EventPartial ||
			!strings.Contains(err.Error(), "1 keys deleted, but some are still pinned: no room") {
			t.Error(err)
		}
	})
}

func TestOptions_DeadlineLimitsOnlyTheCommandersRequests(t *testing.T) {
	for _, deadline := range []time.Duration{0, time.Second, 5 * time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			f := newFleet(t, Eviction{}, "a")
			f.servers["a"].respond = func(_ http.ResponseWriter, r *http.Request) bool {
				<-r.Context().Done()
				return true
			}
			client := NewClient("", f)
			f.Commander = NewCommander(Options{Log: f.state, Registry: f.state.Registry, Directory: f.dir,
				Client: client, Deadline: deadline})
			defer f.lead()()
			want := cmp.Or(deadline, DefaultDeadline)
			for what, send := range map[string]func(r Request) error{
				"delete":   func(r Request) error { return second(f.Delete(t.Context(), r, keysOf(1), 1, 0)) },
				"prefetch": func(r Request) error { return second(f.Prefetch(t.Context(), r)) },
				"list": func(Request) error {
					ctx, cancel := context.WithTimeout(t.Context(), want)
					defer cancel()
					to, _ := f.dir.Server("a")
					return second(client.List(ctx, to, "", "", 1))
				},
			} {
				began := time.Now()
				err := send(Request{EventID: what, Kind: registry.CommandKind(what), Server: "a"})
				if took := time.Since(began); err == nil || took != want {
					t.Errorf("%s: got %v after %v, want an error after %v", what, err, took, want)
				}
			}
		})
	}
}

func TestOptions_NowTimestampsOperations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, at := newFleet(t, Eviction{}, "a"), time.Now().Add(time.Hour)
		f.Commander = NewCommander(Options{Log: f.state, Registry: f.state.Registry, Directory: f.dir,
			Client: NewClient("", f), Now: func() time.Time { return at }})
		defer f.lead()()
		_, err := f.Prefetch(t.Context(), Request{EventID: "e", Kind: registry.CommandPrefetch, Server: "a"})
		if ev, _ := f.state.Registry().Event("e"); err != nil || int64(ev.Created) != at.UnixMicro() {
			t.Errorf("created at %d, want %d: %v", ev.Created, at.UnixMicro(), err)
		}
	})
}

// TestOptions_Fewest: without texts and a leader to ask, a drain fails and says why.
func TestOptions_Fewest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, Eviction{}, "a")
		defer f.lead()()
		id, err := f.Copy(t.Context(), "a", directory.CopyMark{Drain: true})
		time.Sleep(time.Minute)
		ev, _ := f.state.Operation(id)
		if now := f.Copied(t.Context(), &ev); err != nil || ev.State != registry.EventFailed || now.Error == "" {
			t.Errorf("%s, %+v: %v", ev.State, now, err)
		}
		if m := f.Moved(t.Context(), &registry.Event{ID: "m", State: registry.EventRunning}); m.Phase != "load" {
			t.Errorf("%+v", m)
		}
	})
}

// second returns the error of a call with two results.
func second[T any](_ T, err error) error { return err }
