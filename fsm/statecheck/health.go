package statecheck

import "time"

// MaxCommitWait is the Health.CommitWait from which a replica's writes count as stalled.
const MaxCommitWait = 10 * time.Second

// Health is what a replica reports about its ability to serve. Replicas exchange it as JSON.
type Health struct {
	// Diverged is set while the replica differs from the majority. It then serves no reads and does not lead.
	Diverged *Divergence `json:"diverged,omitempty"`
	// Repaired is the latest divergence, if it was repaired recently.
	Repaired *Divergence `json:"repaired,omitempty"`
	// Dispute is set while the replicas' states differ, and no majority agrees.
	Dispute *Dispute `json:"dispute,omitempty"`
	// Rivals lists the members that were elected with a log that contradicts this replica's, and that no majority has
	// followed.
	Rivals []string `json:"rivals,omitempty"`
	// AwaitedVoter is a voter with committed entries that this replica lacks. Until it has caught up after its start,
	// the replica does not help to elect a leader without them.
	AwaitedVoter string `json:"awaited_voter,omitempty"`
	// NotServing says why the replica has been turning its clients away for several seconds.
	NotServing string `json:"not_serving,omitempty"`
	// CommitWait is how long its oldest write has been waiting under the current leader, or 0 if that is not unusual.
	CommitWait time.Duration `json:"commit_wait_ns,omitempty"`
	// ShedsClients is true if it turns its clients away because of that wait.
	ShedsClients bool `json:"sheds_clients,omitempty"`
	// ProposalLatency is how long its slowest recent proposal as the leader has taken, or 0 if that is not unusual.
	ProposalLatency time.Duration `json:"proposal_latency_ns,omitempty"`

	// The remaining fields are observations of the replica that returns the Health.

	// Stalled is how long the member has applied nothing although entries were waiting, or 0.
	Stalled time.Duration `json:"-"`
	// Silent is how long the member has not reported its health, if that is too long. The other fields are then zero.
	Silent time.Duration `json:"-"`
	// ChecksOn and ChecksOff say whether the member takes part in checks. Both are false if it does not respond.
	ChecksOn, ChecksOff bool `json:"-"`
}

// WriteDelay returns how long writes take at a leader, whether its log is stalled or only slow, or 0 if that is not
// unusual.
func (h Health) WriteDelay() time.Duration { return max(h.CommitWait, h.ProposalLatency) }

// Divergence describes how a replica came to differ from the majority.
type Divergence struct {
	// Index is the log index at which the difference was found.
	Index uint64 `json:"index"`
	// Conflict is true if the replica has applied entries that the cluster's log lacks, as after volumes were restored.
	// Otherwise, only its state differs.
	Conflict bool `json:"conflict,omitempty"`
	// Saved is the file with the replica's own state, once it has been saved.
	Saved string `json:"saved,omitempty"`
	// Obstacle says why the repair has not succeeded so far.
	Obstacle string `json:"obstacle,omitempty"`
	// RepairedAt is the cluster time of the repair.
	RepairedAt time.Time `json:"repaired_at,omitzero"`
}

// IsConflict returns d.Conflict, or false if d is nil.
func (d *Divergence) IsConflict() bool { return d != nil && d.Conflict }

// Dispute describes a check at which no majority agreed.
type Dispute struct {
	Index uint64 `json:"index"`
	// Groups lists the node IDs of the replicas with each digest.
	Groups [][]string `json:"groups"`
}

// Totals are a replica's figures since its start.
type Totals struct {
	// Checks counts the checks at which it has compared its digest with another.
	Checks uint64
	// Divergences counts the divergences that it has found, in itself or in others.
	Divergences uint64
	// Uncertain is true while its state has diverged or is disputed.
	Uncertain bool
}
