// Package purge defines the replicated record of a purge, which deletes a tenant or a model from the whole fleet and
// then erases its token IDs from the replicas. The planner is in package jobs.
package purge

import "github.com/kvctrl/kvctrl/coordinator/chunks"

// Limits of purges. All replicas must use the same values.
const (
	// MaxRunning is the maximum number of running purges.
	MaxRunning = 16
	// MaxFindings is the maximum number of obstacles, and of warnings, in one record.
	MaxFindings = 64
	// MaxFoundKeys bounds the counts that a sidecar reports.
	MaxFoundKeys = 1 << 40
)

// Filter selects the chunks and pins of a tenant, of a model, or of one tenant in one model.
type Filter struct {
	// BySalt distinguishes the tenant without a salt from all tenants.
	BySalt bool
	Salt   string
	// Model is empty for all models.
	Model string
}

// Valid reports whether the filter names a tenant or a model.
func (f Filter) Valid() bool { return f.BySalt || f.Model != "" && f.Salt == "" }

// Matches reports whether the filter selects a namespace, whatever its tags.
func (f Filter) Matches(s chunks.Namespace) bool {
	unsuffixed, _ := chunks.CutSuffix(s.Model) // A replica of release 0.15 indexes a suffix as part of the name.
	isModel := f.Model == "" || f.Model == s.Model || f.Model == unsuffixed
	return f.Valid() && (!f.BySalt || s.Salt == f.Salt) && isModel
}

// Spec is the request for a purge.
type Spec struct {
	Filter
	// Force releases the matching pins, and deletes keys that stay locked.
	Force bool
}

// Phase is the stage that a purge has reached.
type Phase string

const (
	// PhaseSurvey lets the index catch up. It is the zero value.
	PhaseSurvey Phase = ""
	// PhaseDelete deletes chunks on the MP servers.
	PhaseDelete Phase = "delete"
	// PhaseErase waits for the replicas to erase the token IDs.
	PhaseErase Phase = "erase"
	// PhaseVerify lists or scans every store.
	PhaseVerify Phase = "verify"
)

// Progress is the part of the record that the leader updates.
type Progress struct {
	Phase Phase
	// IndexWasComplete is true if the survey after the latest delete has left no doubt.
	IndexWasComplete bool
	// DeletedKeys and DeletedBytes count the copies that have left the index, and LeftKeys and LeftBytes the others.
	DeletedKeys, DeletedBytes, LeftKeys, LeftBytes int64
	ReleasedPins                                   int64
	// Obstacles are what keeps the purge from succeeding. Warnings are limits of its evidence that do not.
	Obstacles, Warnings []Finding
	// Verified is true if everything within Scope was inspected after the deletes, and nothing matched. Unverified
	// names the stores that were not inspected.
	Verified   bool
	Unverified []string
	// Inspected is set when the purge ends. Its pages and the warnings together must not exceed MaxFindings.
	Inspected Inventory
}

// Finding is an obstacle or a warning.
type Finding struct {
	Reason string
	// Subject is a replica, an MP server, or a storage such as "mp-1/fs" or "shared/s3". It may be empty.
	Subject string
	// Keys is the number of affected copies, or 0 if that is unknown.
	Keys int64
	// Error is the error of the last request, if there was one.
	Error string
}

// Reasons of obstacles. The first obstacle's reason is the job's failure_reason.
const (
	// ServerUnreachable means that no registered server can delete from a storage, or that its requests fail.
	ServerUnreachable = "server_unreachable"
	// DeleteFailed means that a server has refused a delete.
	DeleteFailed = "delete_failed"
	// DeletesPaused means that the replicas' states differ, so that the leader sends no deletes.
	DeletesPaused = "deletes_paused"
	// Unmanaged means that a store has matching chunks, or may have, that LMCache's deletes cannot reach.
	Unmanaged = "unmanaged"
	// Locked means that a server keeps keys because an engine is using them.
	Locked = "locked"
	// Unconfirmed means that an L2 adapter accepts deletes but does not report them, so the keys stay in the index.
	Unconfirmed = "unconfirmed"
	// Pinned means that a matching pin was created while the purge ran.
	Pinned = "pinned"
	// StoredAgain means that engines keep storing matching chunks.
	StoredAgain = "stored_again"
	// StillPresent means that a listing or a scan has found matching chunks after repeated deletes.
	StillPresent = "still_present"
	// IndexIncomplete means that a storage may hold chunks whose reports were lost before the purge.
	IndexIncomplete = "index_incomplete"
	// ReportsDelayed means that a server's reports from before the purge are still arriving.
	ReportsDelayed = "reports_delayed"
	// ReplicaUnreachable means that a replica has not confirmed its erasure.
	ReplicaUnreachable = "replica_unreachable"
	// ErasureFailed means that a replica cannot erase.
	ErasureFailed = "erasure_failed"
)

// Reasons of warnings.
const (
	// NotConfirmed means that L2 keys have left the index although their deletion was not reported.
	NotConfirmed = "not_confirmed"
	// NotListed means that a pool may hold files that were never reported, because it has not been listed or scanned.
	NotListed = "not_listed"
	// NotVerified means that a server's memory could not be checked.
	NotVerified = "not_verified"
	// ServerExpired means that a server has stopped its heartbeats, so it may hold chunks that the index lacks.
	ServerExpired = "server_expired"
	// ReportsLost means that reports about a store turned out to be missing while the purge ran.
	ReportsLost = "reports_lost"
	// LeftoverFiles means that a disk has files that may match and that LMCache cannot delete, such as temporary ones.
	LeftoverFiles = "leftover_files"
	// AmbiguousName means that a bucket has objects that may be the model's under another spelling, or another model's.
	AmbiguousName = "ambiguous_name"
	// EngineCache means that an engine holds matching blocks in its own caches.
	EngineCache = "engine_cache"
	// InProcessEngines means that in-process engines hold chunks. Their models and tenants are unknown.
	InProcessEngines = "in_process_engines"
	// NothingMatched means that the purge has found no chunk and no pin.
	NothingMatched = "nothing_matched"
)

// StorageName returns the name of a storage in findings.
func StorageName(h chunks.Holder) string {
	switch {
	case h.Shared:
		return "shared/" + h.Backend
	case h.Tier == chunks.L1:
		return h.Instance + "/l1"
	}
	return h.Instance + "/" + h.Backend
}
