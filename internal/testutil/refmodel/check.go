package refmodel

import (
	"errors"
	"fmt"
	"reflect"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// MaxKey is the largest key that Check queries. Tests draw their keys from 1 to MaxKey, so that they often collide.
const MaxKey = 6

// The prompts that Check looks up, and the workers for which it looks up peers.
var (
	prompts    = [][]registry.Key{{1, 2, 3, 4, 5, 6}, {3, 3, 1, 2}, {6, 5, 4}, {2}}
	requesters = []registry.WorkerRef{{Instance: "x", Worker: 1}, {Instance: "a", Worker: 2}, {Instance: "b"}}
)

// Check compares a registry's workers, totals, commands, holders and lookups with the model's, and returns the
// differences as an error.
func (m *Model) Check(reg *registry.Registry) error {
	errs := []error{m.checkWorkers(reg), m.checkTotals(reg), m.checkEvents(reg), m.checkHolders(reg)}
	for _, keys := range prompts {
		errs = append(errs, m.CheckLookup(reg, "", keys))
		for _, requester := range requesters {
			errs = append(errs, m.CheckP2PLookup(reg, requester, keys))
		}
	}
	return errors.Join(errs...)
}

// CheckLookup compares the result of one lookup. If instance is not empty, the lookup is restricted to it.
func (m *Model) CheckLookup(reg *registry.Registry, instance string, keys []registry.Key) error {
	search := reg.NewSearch(instance)
	defer search.Close()
	for _, key := range keys {
		if !search.Next(key) {
			break
		}
	}
	got := search.Hits()
	for i := range got {
		got[i].Order = 0 // an internal tie-breaker, which the order of the hits reflects
	}
	want := m.lookup(keys)
	if instance != "" {
		want = slices.DeleteFunc(want, func(h registry.Hit) bool { return h.Instance != instance })
	}
	if !reflect.DeepEqual(got, want) {
		return fmt.Errorf("lookup(%q, %v) = %+v, want %+v", instance, keys, got, want)
	}
	return nil
}

// CheckP2PLookup compares the result of one peer lookup.
func (m *Model) CheckP2PLookup(reg *registry.Registry, requester registry.WorkerRef, keys []registry.Key) error {
	want, wantFound := m.p2pLookup(requester, keys)
	if got, found := reg.P2PLookup(requester, keys); got != want || found != wantFound {
		return fmt.Errorf("P2PLookup(%v, %v) = %+v, %t, want %+v, %t", requester, keys, got, found, want, wantFound)
	}
	return nil
}

func (m *Model) checkHolders(reg *registry.Registry) error {
	for key := registry.Key(1); key <= MaxKey; key++ {
		want := []registry.StreamRef{}
		for _, s := range streamsHolding(m.workers(), key) {
			want = append(want, registry.StreamRef{WorkerRef: s.worker.ref, Location: s.location})
		}
		if got := reg.Holders(key); !reflect.DeepEqual(got, want) {
			return fmt.Errorf("Holders(%d) = %v, want %v", key, got, want)
		}
	}
	return nil
}

func (m *Model) checkEvents(reg *registry.Registry) error {
	for _, want := range m.events {
		got, _ := reg.Event(want.ID)
		got.Detail = "" // text for users, which is not modeled
		if !reflect.DeepEqual(got, *want) {
			return fmt.Errorf("Event(%q) = %+v, want %+v", want.ID, got, *want)
		}
	}
	return nil
}

func (m *Model) checkWorkers(reg *registry.Registry) error {
	listed := reg.Workers("")
	workers := m.workers()
	if len(listed) != len(workers) {
		return fmt.Errorf("got %d workers, want %d", len(listed), len(workers))
	}
	for i, w := range workers {
		byRef, _ := reg.Worker(w.ref)
		for _, info := range []registry.WorkerInfo{listed[i], byRef} {
			got := normalize(info)
			want := w.info()
			if !reflect.DeepEqual(got, want) {
				return fmt.Errorf("worker %v:\ngot  %+v\nwant %+v", w.ref, got, want)
			}
		}
		if byRef.Rival != "" {
			continue // While two processes share a name, the registry requests no sync. That is not modeled.
		}
		wantNeeded := w.syncReason != "" && !w.syncing()
		got, needed := reg.SyncWanted(w.ref)
		wrongReason := !w.syncing() && got.Reason != w.syncReason
		if needed != wantNeeded || wrongReason {
			return fmt.Errorf("SyncWanted(%v) = %q, %t, want %q, %t",
				w.ref, got.Reason, needed, w.syncReason, wantNeeded)
		}
	}
	return nil
}

// normalize clears the fields that the model does not predict.
func normalize(info registry.WorkerInfo) registry.WorkerInfo {
	var locations []registry.LocationInfo
	for _, l := range info.Locations {
		if !l.Numbered {
			l.NextSeq = 0
		}
		locations = append(locations, l)
	}
	info.Locations = locations
	info.Rival = ""
	return info
}

func (w *Worker) info() registry.WorkerInfo {
	info := registry.WorkerInfo{
		WorkerRef: w.ref, IP: w.ip, Port: w.port, PeerInitURL: w.peerURL,
		Registered: w.registeredAt, LastHeartbeat: w.lastHeartbeat, LastSeen: w.lastSeen,
		Beats: w.sendsHeartbeats, Unregistered: w.knownOnlyByEvents(), Liveness: registry.Alive, Stores: w.stores(),
		SyncState: w.syncState(), SyncFailures: w.syncFailures, SyncFailed: w.syncFailedAt,
	}
	if w.suspect {
		info.Liveness = registry.Suspect
	}
	for _, s := range w.streams {
		l := registry.LocationInfo{Location: s.location, Keys: int64(len(s.keys)), Gaps: s.gaps, Lossy: s.Lossy}
		if s.Numbered() {
			l.Numbered = true
			l.NextSeq = s.NextSeq()
		}
		info.Keys += l.Keys
		info.Locations = append(info.Locations, l)
	}
	return info
}

func (w *Worker) syncState() string {
	switch {
	case w.syncing():
		return registry.SyncSyncing
	case w.syncReason != "" && !w.sendsHeartbeats:
		return registry.SyncUnrepaired
	case w.syncReason != "":
		return registry.SyncWanted
	case slices.ContainsFunc(w.streams, (*Stream).lastSyncCompleted):
		return registry.SyncCompleted
	}
	return registry.SyncNone
}

func (m *Model) checkTotals(reg *registry.Registry) error {
	want := registry.Totals{Time: m.now, Instances: len(m.instances), Gaps: m.gaps, Late: m.lateOps}
	for _, w := range m.workers() {
		want.Workers++
		want.SuspectWorkers += btoi(w.suspect)
		want.UnrepairedWorkers += btoi(w.syncState() == registry.SyncUnrepaired)
		for _, s := range w.streams {
			want.Keys += int64(len(s.keys))
			want.LossyStreams += btoi(s.Lossy)
		}
	}
	for _, e := range m.events {
		want.Events++
		want.OpenEvents += btoi(!e.State.Final())
		want.AwaitedMoves += btoi(e.Confirmed == registry.MoveAwaited)
	}

	all := reg.Totals()
	got := registry.Totals{ // only the fields that are modeled
		Time: all.Time, Instances: all.Instances, Gaps: all.Gaps, Late: all.Late,
		Workers: all.Workers, SuspectWorkers: all.SuspectWorkers, UnrepairedWorkers: all.UnrepairedWorkers,
		Keys: all.Keys, LossyStreams: all.LossyStreams,
		Events: all.Events, OpenEvents: all.OpenEvents, AwaitedMoves: all.AwaitedMoves,
	}
	if got != want {
		return fmt.Errorf("totals:\ngot  %+v\nwant %+v", got, want)
	}
	return nil
}
