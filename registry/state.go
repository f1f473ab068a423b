package registry

import "github.com/kvctrl/kvctrl/internal/encoding/codec"

// State is everything in a registry except the index, as plain data. A snapshot writes it
// before the shards, and a Loader starts from it. Its order is determined by the state
// itself, so equal states are equal field by field.
//
// The registry's working structs embed the structs of this file. A field of a working struct shadows the embedded field
// of the same name until the state is captured. Each struct has one method that lists its fields, for encoding,
// decoding and hashing.
//
// Ownership: it must not be changed; its events share their workers with the registry.
type State struct {
	Level      int // format level
	Time       Micros
	Term       uint64
	Leader     string // node ID of the term's leader
	Gaps       int64
	Late       int64
	LastNumber uint64 // the highest object number assigned so far
	Holders    uint32 // holders in the index, numbered from 0

	Instances []InstanceState // by number
	Workers   []WorkerState   // by number
	Events    []EventEntry    // by number
	Finished  []uint64        // numbers of the final events, in order of finish
	Members   []Member        // by node id
	Sessions  []SessionState  // least recently seen first
	MarkSets  []MarkSetState  // by stream and kind; from Level8 on
	Retired   []*Event        // displaced operations that may still be retried, oldest first; from Level13 on
}

// Fields encodes, decodes or hashes the state. It omits Level, which is stored as the format version.
//
// Here and below, the number in a call of codec.List is the smallest encoded size of an element, in bytes. f.In is set
// only when decoding, and f.Hash only when hashing.
func (s *State) Fields(f *codec.Fields) {
	codec.Ints(f, &s.Time)
	f.Uint(&s.Term)
	f.Name("leader", &s.Leader)
	f.Int(&s.Gaps, &s.Late)
	f.Uint(&s.LastNumber)
	f.Uint32("holders", &s.Holders)
	codec.List(f, "instances", 2, &s.Instances, func(i *InstanceState) {
		f.Name("instance", &i.ID)
		f.Uint(&i.Number)
	})
	codec.List(f, "workers", 11, &s.Workers, func(w *WorkerState) { w.fields(f) })
	codec.List(f, "events", 32, &s.Events, func(e *EventEntry) {
		f.Uint(&e.Number)
		e.Event.fields(f)
	})
	codec.List(f, "finished events", 1, &s.Finished, func(n *uint64) { f.Uint(n) })
	codec.List(f, "members", 4, &s.Members, func(m *Member) { m.Fields(f) })
	codec.List(f, "sessions", 18, &s.Sessions, func(x *SessionState) {
		f.Array16((*[16]byte)(&x.ID))
		f.Uint(&x.Last)
		codec.Ints(f, &x.Seen)
	})
	if f.Version >= Level8 {
		codec.List(f, "mark sets", 6, &s.MarkSets, func(set *MarkSetState) { set.fields(f) })
	}
	if f.Version >= Level13 {
		codec.List(f, "retired events", 31, &s.Retired, func(e **Event) {
			if f.In != nil {
				*e = new(Event)
			}
			(*e).fields(f)
		})
	}
}

// InstanceState is an instance and its position in registration order.
type InstanceState struct {
	ID     string
	Number uint64
}

// WorkerState is a worker. Its instance is among State.Instances.
type WorkerState struct {
	WorkerRef
	Number        uint64
	IP            string
	Port          int64
	PeerInitURL   *string
	Registered    Micros
	LastHeartbeat Micros
	LastSeen      Micros // time of the last message of any kind
	Beats         bool   // has sent a heartbeat since it was registered
	Adopted       bool   // registered implicitly, so it may hold keys that were never reported
	Suspect       bool   // as of the last liveness report
	Wanted        string // reason why the worker needs a full sync; "" for none
	SyncFailures  int    // full syncs aborted since the last completed sync
	SyncFailed    Micros // time of the last aborted sync
	Streams       []StreamState

	// Unverified is true for a worker from a backup that has not contacted this cluster. From Level4 on.
	Unverified bool
	Plugin     bool // see Registration.Plugin; from Level9 on

	ReleasesPins    bool  // see Registration.ReleasesPins; from Level10 on
	SeparatesScopes bool  // see Registration.SeparatesScopes; from Level11 on
	PluginProtocol  int64 // see Registration.PluginProtocol; from Level12 on
	RegistrationID  int64 // see Registration.ID; from Level13 on
}

// fields encodes, decodes or hashes the worker and its streams.
func (w *WorkerState) fields(f *codec.Fields) {
	refFields(f, &w.WorkerRef)
	f.Uint(&w.Number)
	peer := w.PeerInitURL != nil
	if f.Hash != nil { // The digest uses a different field order than the snapshot.
		f.Name("ip", &w.IP)
		f.Int(&w.Port)
		f.Flags(&peer, &w.Beats, &w.Adopted, &w.Suspect)
	} else {
		f.Flags(&w.Beats, &w.Adopted, &w.Suspect, &peer)
		f.Name("ip", &w.IP)
		f.Int(&w.Port)
	}
	f.NameIf(peer, "peer url", &w.PeerInitURL)
	codec.Ints(f, &w.Registered, &w.LastHeartbeat, &w.LastSeen)
	f.Name("reason of a full sync", &w.Wanted)
	codec.Ints(f, &w.SyncFailures)
	codec.Ints(f, &w.SyncFailed)
	if f.Version >= Level4 {
		f.Flags(&w.Unverified)
	}
	if f.Version >= Level9 {
		f.Flags(&w.Plugin)
	}
	if f.Version >= Level10 {
		f.Flags(&w.ReleasesPins)
	}
	if f.Version >= Level11 {
		f.Flags(&w.SeparatesScopes)
	}
	if f.Version >= Level12 {
		f.Int(&w.PluginProtocol)
	}
	if f.Version >= Level13 {
		f.Int(&w.RegistrationID)
	}
	codec.List(f, "streams", 33, &w.Streams, func(s *StreamState) { s.fields(f) })
}

// StreamState is a stream of a worker, in order of first use.
type StreamState struct {
	Location string
	Number   uint64
	Holder   HolderState
	Stores   bool // has held, or announced, at least one key
	Lossy    bool // events were lost, and not repaired since
	Gaps     int64
	Sequence SequenceState
	LastSync string     // ID of the last full sync that completed or was aborted
	Synced   bool       // true if LastSync completed
	SyncedAt Micros     // time at which LastSync ended; 0 for never
	Sync     *SyncState // nil when none is running
}

// fields encodes, decodes or hashes the stream. The digest uses a different field order than the snapshot.
func (s *StreamState) fields(f *codec.Fields) {
	f.Name("location", &s.Location)
	f.Uint(&s.Number)
	syncing := s.Sync != nil
	q := &s.Sequence
	if f.Hash != nil {
		s.Holder.fields(f)
		f.Flags(&s.Stores, &s.Lossy, &s.Synced, &syncing, &q.Begun, &q.Unnumbered, &q.LoneZero, &q.Counted)
		f.Int(&s.Gaps)
	} else {
		f.Flags(&s.Stores, &s.Lossy, &s.Synced, &syncing)
		s.Holder.fields(f)
		f.Int(&s.Gaps)
		f.Flags(&q.Begun, &q.Unnumbered, &q.LoneZero, &q.Counted)
	}
	f.Int(&q.Next)
	f.Array16((*[16]byte)(&q.Writer))
	codec.List(f, "holes", 4, &q.Holes, func(h *HoleState) {
		f.Int(&h.From, &h.To)
		codec.Ints(f, &h.Until)
		f.Flags(&h.Extended)
	})
	f.Name("sync id", &s.LastSync)
	codec.Ints(f, &s.SyncedAt)
	if syncing {
		if f.In != nil {
			s.Sync = &SyncState{}
		}
		s.Sync.fields(f)
	}
}

// HolderState is a holder's number in a snapshot, with the count and checksum of its keys.
type HolderState struct {
	Holder uint32
	Count  int64
	Sum    uint64 // see index.Holder.Sum
}

func (h *HolderState) fields(f *codec.Fields) {
	f.Uint32("holder", &h.Holder)
	f.Int(&h.Count)
	f.Fixed(&h.Sum)
}

// SequenceState tracks the sequence numbers of a stream.
type SequenceState struct {
	Begun      bool      // a number has been seen
	Unnumbered bool      // there were several numbers, all 0: they are not checked
	LoneZero   bool      // one number has been seen, and it was 0
	Counted    bool      // a gap of the current message has been counted
	Next       int64     // the number that would follow
	Writer     SessionID // the session whose operations were applied last
	Holes      []HoleState
}

// HoleState is a range of skipped numbers, From <= n < To. A stream's holes are in ascending order.
type HoleState struct {
	From, To int64
	Until    Micros // operations received after this time are not late, once Extended is set
	Extended bool   // a late run has already extended Until
}

// SyncState is the state of a running full sync.
type SyncState struct {
	ID         string
	Started    Micros
	TotalKeys  int64
	BatchCount int64
	Received   []int64 // batch ids, ascending
	Ended      bool    // End has arrived; batches are missing
	Tainted    bool    // events were lost since the start: the stream stays lossy
	Shadow     HolderState
	Evicted    []Key // ascending
}

// fields encodes, decodes or hashes the sync. The digest uses a different field order than the snapshot.
func (s *SyncState) fields(f *codec.Fields) {
	f.Name("sync id", &s.ID)
	if f.Hash == nil {
		f.Flags(&s.Ended, &s.Tainted)
	}
	codec.Ints(f, &s.Started)
	f.Int(&s.TotalKeys, &s.BatchCount)
	if f.Hash != nil {
		f.Flags(&s.Ended, &s.Tainted)
	}
	s.Shadow.fields(f)
	last := int64(0) // Except for hashing, the IDs are delta-encoded.
	codec.List(f, "received batches", 1, &s.Received, func(id *int64) {
		delta := *id - last
		f.Int(&delta)
		if f.Hash == nil {
			last += delta
		}
		if f.In != nil {
			*id = last
		}
	})
	codec.List(f, "evicted keys", 8, &s.Evicted, func(k *Key) { f.Fixed((*uint64)(k)) })
}

// EventEntry is an operation's record and its position in creation order.
type EventEntry struct {
	Number uint64
	Event
}

// SessionState is the number and time of the last batch from one run of a replica's batcher.
type SessionState struct {
	ID   SessionID
	Last uint64
	Seen Micros
}

// MarkSetState holds the marks of one kind in one location of a worker, which need not be registered.
type MarkSetState struct {
	Stream StreamRef
	Kind   MarkKind
	Seen   Micros // when the worker was last known to be registered
	Marks  []Mark // by key
}

func (s *MarkSetState) fields(f *codec.Fields) {
	refFields(f, &s.Stream.WorkerRef)
	f.Name("location", &s.Stream.Location)
	f.Name("mark kind", (*string)(&s.Kind))
	codec.Ints(f, &s.Seen)
	codec.List(f, "marks", 17, &s.Marks, func(m *Mark) {
		f.Fixed((*uint64)(&m.Key))
		f.Fixed(&m.Head)
		f.Int(&m.Evictions)
	})
}
