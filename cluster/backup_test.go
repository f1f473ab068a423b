package cluster

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// withState gives replicas the real state machine, and returns where to find the present one.
func withState(replicas ...*virtualReplica) map[*virtualReplica]*fsm.FSM {
	states := map[*virtualReplica]*fsm.FSM{}
	for _, h := range replicas {
		h.tweak = func(o *Options) {
			state := fsm.New(fsm.Options{Registry: registry.Options{Shards: 1}})
			states[h] = state
			o.FSM, o.Members = state, func() []registry.Member { return state.Registry().Members() }
			o.Level = func() int { return state.Registry().Level() }
		}
	}
	return states
}

// stored is a batch in which a worker stores keys from a number on. With 0, it registers first.
func stored(instance string, number uint64, first, count int) []byte {
	b := fsm.NewBatch(registry.SessionID{1})
	ref := registry.WorkerRef{Instance: instance}
	if first == 0 {
		b.Register(registry.Registration{WorkerRef: ref, IP: "10.0.0.1", Port: 1, At: now()})
	}
	keys := make([]registry.Key, count)
	for i := range keys {
		keys[i] = registry.Key(first + i)
	}
	b.Ops(registry.Ops{Stream: registry.StreamRef{WorkerRef: ref, Location: registry.CPULocation},
		Keys: keys, At: now()})
	return b.Encode(number, now())
}

// slowly reads a backup in pieces, and calls between before each.
type slowly struct {
	io.Reader
	piece   int
	between func(n int)
	n       int
}

func (s *slowly) Read(p []byte) (int, error) {
	s.between(s.n)
	s.n++
	return s.Reader.Read(p[:min(len(p), s.piece)])
}

// TestReplaceState: the state of three replicas is replaced through a follower, while the leader
// fails and another replica restarts. All of them then have the same state, that of the backup. An
// attempt whose sender is gone is given up.
func TestReplaceState(t *testing.T) {
	virtually(t, func(t *testing.T, w *virtualCluster) {
		n1, n2, n3 := w.three()
		states := withState(n1, n2, n3)
		for _, h := range []*virtualReplica{n1, n2, n3} {
			h.start()
		}
		w.leader()
		ctx := t.Context()
		submit := func(h *virtualReplica, entry []byte) {
			t.Helper()
			if _, err := h.node.Submit(ctx, entry); err != nil {
				t.Fatal(err)
			}
		}
		await(t, "format level", func() error {
			if l := states[n1].Registry().Level(); l < registry.Level2 {
				return fmt.Errorf("level %d", l)
			}
			return nil
		})
		const chunks = 100_000 // more than one step
		for i := range 4 {
			submit(n1, stored("old", uint64(i+1), i*chunks/4, chunks/4))
		}
		b, err := n2.node.Backup(ctx)
		if err != nil {
			t.Fatal(err)
		}
		backup, err := io.ReadAll(b)
		if err != nil || int64(len(backup)) != b.Size || b.Size < 3*replaceStepBytes {
			t.Fatalf("%d bytes of %d, %v", len(backup), b.Size, err)
		}
		submit(n1, stored("new", 5, 0, 10))
		same := func(what string, instances int) {
			t.Helper()
			await(t, what, func() error {
				var last string
				for _, h := range []*virtualReplica{n1, n2, n3} {
					index, digest := states[h].Digest()
					totals := states[h].Registry().Totals()
					now := fmt.Sprint(index, digest)
					if last != "" && now != last || totals.Instances != instances || totals.Keys < chunks {
						return fmt.Errorf("%s has %s, another %s; %+v", h.id, now, last, totals)
					}
					last = now
				}
				return nil
			})
		}
		same("before", 2)

		// Nothing comes of half a backup, nor of a damaged one.
		leader := w.leader()
		from := n1
		if from == leader {
			from = n2
		}
		if _, err := from.node.ReplaceState(ctx, bytes.NewReader(backup[:len(backup)/2])); !errors.Is(err, ErrBackup) {
			t.Errorf("half a backup: %v", err)
		}
		damaged := bytes.Clone(backup)
		damaged[len(damaged)*2/3] ^= 1
		if _, err := from.node.ReplaceState(ctx, bytes.NewReader(damaged)); !errors.Is(err, ErrBackup) {
			t.Errorf("a damaged backup: %v", err)
		}
		same("after refusals", 2)

		var third *virtualReplica
		for _, h := range []*virtualReplica{n1, n2, n3} {
			if h != leader && h != from {
				third = h
			}
		}
		_, err = from.node.ReplaceState(ctx,
			&slowly{Reader: bytes.NewReader(backup), piece: replaceStepBytes, between: func(n int) {
				switch n {
				case 1:
					third.kill()
					third.start()
				case 2:
					wait(5 * time.Second)
					leader.kill()
				}
			}})
		if err != nil {
			t.Fatal(err)
		}
		leader.start()
		same("replaced", 1)
		submit(from, stored("new", 6, 0, 10))
		same("afterwards", 2)

		// Whoever sends it goes away without a word.
		id := [16]byte{7}
		submit(from, fsm.EncodeReplace(fsm.Replace{ID: id, Step: fsm.ReplaceBegin, At: now()}))
		if err := w.leader().node.Snapshot(ctx); err == nil {
			t.Error("a snapshot while a backup comes")
		}
		if _, err := from.node.ReplaceState(ctx, bytes.NewReader(backup)); !errors.Is(err, ErrBackup) {
			t.Errorf("two at a time: %v", err)
		}
		wait(replaceIdleTimeout + time.Second)
		if _, _, on := states[from].Replacing(); on {
			t.Error("it is not given up")
		}
		if err := w.leader().node.Snapshot(context.Background()); err != nil {
			t.Errorf("a snapshot afterwards: %v", err)
		}
	})
}
