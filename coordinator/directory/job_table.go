package directory

import (
	"maps"
	"slices"

	"github.com/kvctrl/kvctrl/registry"
)

// Limits of jobs. All replicas must use the same values.
const (
	// MaxRunningMoves is the maximum number of running moves.
	MaxRunningMoves = 256
	// MaxRunningCopies is the maximum number of running drains and warm-ups together.
	MaxRunningCopies = 64
	// MaxMoveTokens limits the total length of the prompts of all running moves.
	MaxMoveTokens = 16 << 20
	// MaxMoveHashBytes limits the total size of the chunk hashes of all running moves.
	MaxMoveHashBytes = 64 << 20

	// A finished job that marks no server is kept for jobRetention, among the newest maxFinishedJobs.
	maxFinishedJobs                 = 10_000
	jobRetention    registry.Micros = 24 * 3600e6

	// maxJobs is an upper bound on the number of jobs in a valid snapshot.
	maxJobs = maxFinishedJobs + 2*(MaxRunningMoves+MaxRunningCopies+MaxStreams)
)

// jobTable holds the jobs in order of creation.
type jobTable struct {
	byID orderedMap[string, Job]
	// active and marks are indexes that are derived from byID.
	active map[string]bool   // IDs of the jobs that are running or mark a server
	marks  map[string]string // server ID -> ID of the job that marks the server
}

// put adds or replaces a job, and updates the indexes.
func (t *jobTable) put(j Job) {
	if t.active == nil {
		t.active = map[string]bool{}
		t.marks = map[string]string{}
	}
	t.byID.set(j.ID, j)
	if j.MarksServer {
		t.marks[j.Server.ID] = j.ID
	} else if t.marks[j.Server.ID] == j.ID {
		delete(t.marks, j.Server.ID)
	}
	if j.Running() || j.MarksServer {
		t.active[j.ID] = true
	} else {
		delete(t.active, j.ID)
	}
}

// markingJob returns the drain or warm-up that marks a server, or nil.
func (t *jobTable) markingJob(server string) *Job {
	id, marked := t.marks[server]
	if !marked {
		return nil
	}
	j, _ := t.byID.get(id)
	return j
}

// prune removes the inactive jobs that are older than jobRetention, and the oldest ones beyond maxFinishedJobs.
func (t *jobTable) prune(now registry.Micros) {
	excess := t.byID.len() - len(t.active) - maxFinishedJobs
	var expired []string
	for j := range t.byID.each() {
		if !t.active[j.ID] && (len(expired) < excess || now-j.Result.Finished > jobRetention) {
			expired = append(expired, j.ID)
		}
	}
	for _, id := range expired {
		t.byID.remove(id)
	}
}

// load fills an empty table from a snapshot.
func (t *jobTable) load(jobs []Job) error {
	if err := t.byID.load("job", jobs, maxJobs, func(j *Job) string { return j.ID }); err != nil {
		return err
	}
	for _, j := range jobs {
		t.put(j)
	}
	return nil
}

// JobVerdict is the result of a change to a job.
type JobVerdict uint8

// A change has no effect unless its verdict is JobApplied.
const (
	// JobApplied means that the change took effect.
	JobApplied JobVerdict = iota
	// JobExists means that a job with the ID exists already.
	JobExists
	// JobGone means that the job is unknown, is of an unknown kind, or has finished.
	JobGone
	// JobStale means that a newer change has been applied, or that the server has registered again.
	JobStale
	// JobDraining means that the server which would receive chunks is being drained.
	JobDraining
	// JobLimit means that a limit of jobs is reached.
	JobLimit
	// JobChunkSize means that the prompt was hashed with another chunk size than the fleet's.
	JobChunkSize
	// JobConflict means that another move may be deleting the prompt from the target.
	JobConflict
)

// CreateJob adds a running job. A drain or warm-up marks its server, and replaces the server's
// previous mark. It is idempotent.
func (d *Directory) CreateJob(j Job) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	kind, known := jobKinds[j.Kind]
	switch {
	case !known:
		return JobGone
	case d.jobs.byID.has(j.ID):
		return JobExists
	}
	if verdict := kind.admit(d, &j); verdict != JobApplied {
		return verdict
	}
	j.Sequence = 0
	j.Result = JobResult{}
	j.MoveProgress = MoveProgress{}
	j.MarksServer = kind.marksServer
	if j.Kind == registry.CommandPurge {
		d.cancelMovesIn(j.Purge.Filter, j.Created)
	}
	if j.MarksServer {
		if previous := d.jobs.markingJob(j.Server.ID); previous != nil {
			d.cancelJob(*previous, CauseCancelled, j.Created)
		}
		d.removeLevel3Mark(j.Server.ID)
		d.invalidateCopyMarks()
	}
	d.jobs.prune(j.Created)
	d.jobs.put(j)
	return JobApplied
}

// isRegistered reports whether a process's registration is still its server's current one. The caller holds d.mu.
func (d *Directory) isRegistered(p ServerProcess) bool {
	server, registered := d.servers.get(p.ID)
	return registered && server.RegistrationID == p.RegistrationID
}

// PromptPart is a piece of a move's prompt that fits into one log entry. See AppendJobPrompt.
type PromptPart struct {
	JobID string
	// TokenOffset and HashOffset are the lengths that the prompt must have for the part to continue it.
	TokenOffset, HashOffset int64
	Tokens                  []uint32
	Hashes                  []byte
}

// AppendJobPrompt adds the next piece to the prompt of a move. It is idempotent.
func (d *Directory) AppendJobPrompt(part *PromptPart) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	j, running := d.runningJob(part.JobID)
	if !running {
		return JobGone
	}
	prompt := &j.Move.Prompt
	if int64(len(prompt.Tokens)) != part.TokenOffset || int64(len(prompt.Hashes)) != part.HashOffset {
		return JobStale
	}
	if part.TokenOffset+int64(len(part.Tokens)) > j.Move.TokenCount ||
		part.HashOffset+int64(len(part.Hashes)) > j.Move.Chunks()*prompt.HashBytes {
		return JobLimit
	}
	// Earlier copies of the job never read beyond their own lengths, so the arrays can be shared.
	prompt.Tokens = append(prompt.Tokens, part.Tokens...)
	prompt.Hashes = append(prompt.Hashes, part.Hashes...)
	d.jobs.put(j)
	return JobApplied
}

// UpdateJob records the progress of a running job, and finishes the job if the status has a result.
// It is idempotent.
func (d *Directory) UpdateJob(id string, status JobStatus) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	j, running := d.runningJob(id)
	switch {
	case !running:
		return JobGone
	case status.Sequence <= j.Sequence:
		return JobStale
	}
	if status.MoveProgress.ClaimsSource && !j.MoveProgress.ClaimsSource {
		if verdict := d.admitClaim(&j); verdict != JobApplied {
			return verdict
		}
	}

	status.CopyProgress.CopiedBytes = max(status.CopyProgress.CopiedBytes, j.CopyProgress.CopiedBytes)
	status.MoveProgress.LoadedKeys = max(status.MoveProgress.LoadedKeys, j.MoveProgress.LoadedKeys)
	status.MoveProgress.DeletedKeys = max(status.MoveProgress.DeletedKeys, j.MoveProgress.DeletedKeys)
	status.PurgeProgress.ReleasedPins = j.PurgeProgress.ReleasedPins // ApplyPurgeStep counts them.
	j.JobStatus = status
	if j.Running() {
		d.jobs.put(j)
	} else {
		j.MarksServer = j.MarksServer && jobKinds[j.Kind].keepsMark
		d.storeFinished(j)
	}
	return JobApplied
}

// admitClaim decides whether a move may begin to delete from its source. The caller holds d.mu.
func (d *Directory) admitClaim(j *Job) JobVerdict {
	if d.replicatedCopyMark(j.Move.Target.ID).Drain {
		return JobDraining
	}
	for id := range d.jobs.active {
		if other, _ := d.jobs.byID.get(id); j.ConflictsWith(other) {
			return JobConflict
		}
	}
	return JobApplied
}

// SetJobLimits replaces the limits of a running drain or warm-up.
func (d *Directory) SetJobLimits(id string, limits CopySpec) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	j, running := d.runningJob(id)
	if !running {
		return JobGone
	}
	j.Copy = limits
	d.jobs.put(j)
	d.invalidateCopyMarks()
	return JobApplied
}

// CancelJob fails a job if it is running, and removes its mark from its server. It is idempotent.
func (d *Directory) CancelJob(id string, at registry.Micros) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	if !d.jobs.active[id] {
		return JobGone
	}
	j, _ := d.jobs.byID.get(id)
	d.cancelJob(*j, CauseCancelled, at)
	return JobApplied
}

// RebindJob moves the mark of a job to the server's current registration. It applies if the same
// process has registered again, as a server does after a network partition.
func (d *Directory) RebindJob(id string, registrationID uint64) JobVerdict {
	d.mu.Lock()
	defer d.mu.Unlock()
	current, known := d.jobs.byID.get(id)
	if !known || !current.MarksServer {
		return JobGone
	}
	j := *current
	j.Server.RegistrationID = registrationID
	stream, hasStream := d.streams.get(j.Server.ID)
	if !d.isRegistered(j.Server) || !hasStream || stream.Incarnation != j.Server.Incarnation {
		return JobStale
	}
	d.jobs.put(j)
	d.invalidateCopyMarks()
	return JobApplied
}

// cancelJob fails a job if it is running, and removes its mark. The caller holds d.mu.
func (d *Directory) cancelJob(j Job, cause string, at registry.Micros) {
	if j.Running() {
		j.Result = JobResult{State: registry.EventFailed, Cause: cause, Finished: at}
	}
	j.MarksServer = false
	d.storeFinished(j)
}

// storeFinished stores a job that has a result, without its prompt, which is no longer needed. The caller holds d.mu.
func (d *Directory) storeFinished(j Job) {
	j.Result.Finished = max(j.Result.Finished, j.Created, 1)
	j.Move.Prompt = MovePrompt{}
	d.jobs.put(j)
	if j.Kind != registry.CommandMove {
		d.invalidateCopyMarks()
	}
}

// abandonJobs fails all running jobs and removes all marks, because the state comes from a backup.
// The caller holds d.mu.
func (d *Directory) abandonJobs() {
	for _, id := range slices.Sorted(maps.Keys(d.jobs.active)) {
		j, _ := d.jobs.byID.get(id)
		d.cancelJob(*j, CauseRestored, j.Created)
	}
}

// runningJob returns a copy of a job if the job is running. The caller holds d.mu.
func (d *Directory) runningJob(id string) (Job, bool) {
	j, known := d.jobs.byID.get(id)
	if !known || !j.Running() {
		return Job{}, false
	}
	return *j, true
}

// Job returns the running or retained job with an ID, or false if there is none.
func (d *Directory) Job(id string) (Job, bool) { return lookup(d, &d.jobs.byID, id) }

// MarkingJob returns the job that marks a server, even while the server is not registered.
func (d *Directory) MarkingJob(server string) (Job, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	if j := d.jobs.markingJob(server); j != nil {
		return *j, true
	}
	return Job{}, false
}

// ActiveJobs returns the jobs that are running or mark a server, in no particular order.
func (d *Directory) ActiveJobs() []Job {
	d.mu.RLock()
	defer d.mu.RUnlock()
	var active []Job
	for id := range d.jobs.active {
		j, _ := d.jobs.byID.get(id)
		active = append(active, *j)
	}
	return active
}

// NewestJobs returns the jobs for which match returns true, newest first. A limit of 0 or less means
// all of them.
func (d *Directory) NewestJobs(match func(*Job) bool, limit int) []Job {
	var found []Job
	for _, j := range slices.Backward(captureMap(d, &d.jobs.byID).slots) {
		if limit > 0 && len(found) == limit {
			break
		}
		if j != nil && match(j) {
			found = append(found, *j)
		}
	}
	return found
}
