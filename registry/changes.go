package registry

import "github.com/kvctrl/kvctrl/internal/encoding/codec"

// This file holds the registry's input: one plain struct per change. A change arrives as
// a log entry and is applied by the one writer, the FSM. Its time comes from the entry
// (Micros), never from a clock.

// Key is a chunk's key in LMCache's in-process plane: the 64-bit pattern of its
// chunk hash.
type Key uint64

// Micros is a time in microseconds since the Unix epoch, by the clock of the replica that proposed the entry.
type Micros int64

// WorkerRef names a worker: an instance and a rank in it.
type WorkerRef struct {
	Instance string
	Worker   int64
}

// refFields encodes or decodes a WorkerRef.
func refFields(f *codec.Fields, w *WorkerRef) {
	f.Name("instance", &w.Instance)
	f.Int(&w.Worker)
}

// StreamRef names a stream of events: one backend of one worker. LMCache numbers
// the operations of each stream on its own.
type StreamRef struct {
	WorkerRef
	Location string
}

// Registration is what a worker reports about itself when it starts (RegisterMsg), and
// again with its heartbeats.
type Registration struct {
	WorkerRef
	IP          string
	Port        int64
	PeerInitURL *string // nil without P2P
	At          Micros
	// ByHeartbeat marks a registration made from a heartbeat. An unknown worker is then
	// registered and needs a full sync; for a known worker, the address is updated and
	// nothing is dropped. Without ByHeartbeat the worker's process is new, and what an
	// earlier process of this name held is dropped.
	ByHeartbeat bool
	// Plugin is true if the process runs the engine plugin, kvctrl-lmcache. It must not be set below Level9.
	Plugin bool
	// ReleasesPins is true if its plugin can end a pin, after a TTL or on request. It must not be set below Level10.
	ReleasesPins bool
	// SeparatesScopes is true if its plugin gives each tenant, adapter and set of tags its own keys. Such a plugin can
	// also list its pins and release them all. It must not be set below Level11.
	SeparatesScopes bool
	// PluginProtocol is the protocol version that its plugin announces, or 0. It must not be set below Level12. What a
	// later version adds can be derived from it, and needs neither a flag nor a format level.
	PluginProtocol int64
	// ID is a random number that the plugin sends in each attempt of one registration, or 0. It must not be set below
	// Level13, or without PluginProtocol.
	ID int64
}

// RegisterResult is the result of applying a Registration.
type RegisterResult struct {
	Known    bool   // the worker was registered before
	Rejected string // why the worker is not registered now; empty when it is
}

// Ops is a run of admits and evicts of one stream, in the worker's order.
type Ops struct {
	Stream StreamRef
	// Session is the session of the batch. Operations of one session are in the order in
	// which the worker sent them; those of another session may be late.
	Session SessionID
	// Keys and Evict are parallel: operation i evicts Keys[i] if Evict.Has(i), and admits
	// it otherwise. ApplyOps keeps neither.
	Keys  []Key
	Evict Bitmap
	// First is the number of the first operation; the others follow without a gap
	// (ingest starts a new run at every break). Meaningless when Numbered is false.
	First    int64
	Numbered bool
	// Continues is set on a further run cut from the same message, so that
	// several breaks in one message count as one gap, as LMCache's gauge does.
	Continues bool
	At        Micros
}

// Bitmap is a set of small integers, bit i in byte i/8.
type Bitmap []byte

// Has reports whether i is in the set; beyond the end it is not.
func (b Bitmap) Has(i int) bool { return i>>3 < len(b) && b[i>>3]&(1<<(i&7)) != 0 }

// OpsResult is the result of applying an Ops.
type OpsResult struct {
	Unknown  bool   // the worker is not registered: everything was dropped
	Gap      bool   // the numbers did not follow the stream's last one
	Late     int    // number of operations at the start that came too late and were not applied
	Rejected string // why a known worker's operations were dropped; empty when they were applied
}

// SyncStart opens a full sync of one stream. The keys known so far stay visible
// until the sync ends.
type SyncStart struct {
	Stream     StreamRef
	SyncID     string
	TotalKeys  int64
	BatchCount int64
	At         Micros
}

// SyncStartResult is the result of applying a SyncStart. Reason explains a rejection.
type SyncStartResult struct {
	Accepted bool
	Reason   string
}

// SyncBatch is one batch of a full sync. Batches may come twice and in any order.
type SyncBatch struct {
	Stream  StreamRef
	SyncID  string
	BatchID int64
	Keys    []Key // not kept
	At      Micros
}

// SyncEnd closes a full sync. It completes only when every batch is in.
type SyncEnd struct {
	Stream    StreamRef
	SyncID    string
	TotalKeys int64
	At        Micros
}

// SyncResult says whether a SyncBatch or SyncEnd belonged to a running sync, and
// whether that sync is complete now.
type SyncResult struct {
	Ignored  bool
	Complete bool
}

// LivenessReport is the leader's periodic log entry that lists the workers that any replica has received messages from
// since the previous report, and the workers that have expired. The report carries the leader's timeouts, so that
// replicas with different settings reach the same result.
type LivenessReport struct {
	At       Micros
	LastSeen []LastSeen
	Expired  []WorkerRef
	// SuspectAfter is the silence after which a worker that sends heartbeats
	// becomes suspect; 0 means DefaultSuspectAfter, less than 0 never.
	SuspectAfter Micros
	// SyncTimeout is the age at which a full sync is aborted; 0 means
	// DefaultSyncTimeout, less than 0 never.
	SyncTimeout Micros
}

// LastSeen holds the times of a worker's last message and of its last heartbeat (LMCache's last_heartbeat_time).
type LastSeen struct {
	WorkerRef
	Any       Micros // time of the last message of any kind
	Heartbeat Micros // time of the last heartbeat; 0 if there was none since the previous report
}

// TermBegin is the first entry of a leader's term. Commands that earlier leaders have not
// finished become interrupted.
type TermBegin struct {
	Term uint64
	Node string
	At   Micros
}

// Fields encodes or decodes the entry.
func (t *TermBegin) Fields(f *codec.Fields) {
	f.Uint(&t.Term)
	f.Name("node", &t.Node)
	codec.Ints(f, &t.At)
}

// Member holds a replica's addresses and its desired voting status.
type Member struct {
	NodeID   string
	PeerAddr string
	URL      string
	// Voter is the desired status. The raft configuration has the actual status, which lags while the replica
	// catches up.
	Voter bool
}

// Fields encodes or decodes the member, in an entry or a snapshot.
func (m *Member) Fields(f *codec.Fields) {
	f.Name("node", &m.NodeID)
	f.Name("peer address", &m.PeerAddr)
	f.Name("url", &m.URL)
	f.Flags(&m.Voter)
}

// SessionID names one run of one replica's batcher.
type SessionID [16]byte
