package plan

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Sleep is done after a delay.
type Sleep struct{ For time.Duration }

// Spawn runs another planner, and is done when that planner exits. The two may be stepped concurrently, so they must
// not share mutable state.
type Spawn struct {
	Name    string // for logs and traces
	Planner Planner

	Panicked bool // the planner has ended because of a bug
}

// Cancel ends a running action early. The action still gets its Done, possibly with a regular result.
type Cancel struct{ Action Action }

// Exit ends the planner. Its running actions are cancelled, and it gets no further observation but End.
type Exit struct{}

// Propose commits a log entry and applies it on this replica.
type Propose struct {
	Entry []byte
	// Retry repeats the proposal until it is committed. The entry must be idempotent.
	Retry bool

	Result   any  // from the state machine
	Repeated bool // an earlier attempt may have applied the entry, too
	Err      error
}

// AwaitJob is done when a job has been created through this replica. It only saves latency: planners also poll.
type AwaitJob struct {
	_ byte // Actions are identified by address, which an empty struct would share with others.
}

// ResolveParents searches the prefix store for the parents of chunks whose parent is unknown.
type ResolveParents struct {
	// Fetch first requests missing and damaged token IDs from the other replicas.
	Fetch bool

	Err error
}

// Sample obtains a response to GET /status that is requested after the action starts. It never fails; see
// Status.Reachable.
type Sample struct {
	Server directory.Server

	Status Status
}

// Prompt is a token sequence with the fields that determine its keys. After chunks.ToServer, its JSON
// form is the body of a prefetch request.
type Prompt struct {
	// Model is the name of the model.
	Model string `json:"model_name"`
	// WorldSize is the number of GPU ranks across which the engine splits each chunk.
	WorldSize int64 `json:"world_size"`
	// Tokens holds the token IDs from the start of the prompt.
	Tokens []int64 `json:"token_ids"`
	// Salt is the cache salt, which identifies the tenant.
	Salt string `json:"cache_salt"`
	// Tags are the additional labels that are part of each key.
	Tags chunks.Tags `json:"tags,omitempty"`
}

// NoLayout is part of LMCache's rejection of a prefetch while no engine for the model is connected.
const NoLayout = "no layout registered"

// Prefetch asks a server to load a prompt into L1. The server loads it in the background.
type Prefetch struct {
	Server directory.Server
	Prompt Prompt

	ID  string // identifies the prefetch for Poll; empty if there was nothing to load
	Err error  // an *Error
}

// Poll asks a server whether a prefetch has ended. A failed request counts as not ended. The server keeps the record
// of a prefetch until it is polled after its end, so a planner must poll each prefetch to its end or Abandon it.
type Poll struct {
	Server directory.Server
	ID     string

	Ended  bool
	Result PrefetchResult
}

// PrefetchResult is the outcome of a prefetch that has ended.
type PrefetchResult struct {
	// Forgotten is true if the server no longer knows the prefetch, so the counts are unknown.
	Forgotten bool
	// FoundKeys of TotalKeys are in the server's L1, including the keys that were there before.
	FoundKeys, TotalKeys int64
}

// FoundAll reports whether the server had all keys of the prompt in L1 when the prefetch ended.
func (r PrefetchResult) FoundAll() bool { return !r.Forgotten && r.FoundKeys >= r.TotalKeys }

// Abandon leaves the polling of a prefetch to the leader's background cleanup. It takes effect even if the planner
// exits in the same step.
type Abandon struct{ ServerID, ID string }

// Deletion is a delete request for one server. Empty fields are omitted; the server then deletes from
// its first L2 adapter.
type Deletion struct {
	// Keys are the keys to delete. One request carries at most client.MaxDelete.
	Keys []chunks.Key
	// Tier is the tier to delete from: "l1", "l2" or "all".
	Tier string
	// Force makes the server also delete locked keys from L1. If it is nil, the server's default applies.
	Force *bool
	// Adapter is the backend name of the L2 adapter to delete from.
	Adapter string
}

// Delete deletes keys on a server through the delete gate. Before each request, the driver commits a barrier and
// delivers Barrier, and the planner answers with everything that may be deleted at that moment. Keys that an earlier
// request of the same Delete has carried are not sent again.
type Delete struct {
	Server directory.Server

	// Deletion and Veto are the planner's answer to Barrier. Without keys, or with a veto, nothing more is sent.
	Deletion Deletion
	Veto     error

	Deleted int64 // in L2, a key counts even if the server did not have it
	Skipped int64 // keys that the server kept because they are locked
	Err     error // Veto, or an *Error
}

func (*Sleep) action()          {}
func (*Spawn) action()          {}
func (*Cancel) action()         {}
func (*Exit) action()           {}
func (*Propose) action()        {}
func (*AwaitJob) action()       {}
func (*ResolveParents) action() {}
func (*Sample) action()         {}
func (*Prefetch) action()       {}
func (*Poll) action()           {}
func (*Abandon) action()        {}
func (*Delete) action()         {}
func (*Watch) action()          {}
