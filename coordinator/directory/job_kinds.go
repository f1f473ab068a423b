package directory

import "github.com/kvctrl/kvctrl/registry"

// jobKind describes how the state treats one kind of job.
type jobKind struct {
	// admit returns JobApplied if a new job may be created, and otherwise the reason why not. It checks that the
	// proposer's view still holds, and that the job fits the limits. The caller holds d.mu.
	admit func(d *Directory, j *Job) JobVerdict
	// marksServer is true if the job marks its server while it runs, and keepsMark if the mark outlives the job.
	marksServer, keepsMark bool
}

var jobKinds = map[registry.CommandKind]jobKind{
	registry.CommandMove:  {admit: (*Directory).admitMove},
	registry.CommandDrain: {admit: (*Directory).admitCopy, marksServer: true, keepsMark: true},
	registry.CommandWarm:  {admit: (*Directory).admitWarmUp, marksServer: true},
	registry.CommandPurge: {admit: func(d *Directory, _ *Job) JobVerdict { return d.admitPurge() }},
}

func (d *Directory) admitMove(j *Job) JobVerdict {
	switch {
	case !d.isRegistered(j.Server), !d.isRegistered(j.Move.Target):
		return JobStale
	case d.chunkSize != 0 && d.chunkSize != j.Move.ChunkSize:
		return JobChunkSize
	case d.replicatedCopyMark(j.Move.Target.ID).Drain:
		return JobDraining
	}
	moves := 0
	tokens := j.Move.TokenCount
	hashBytes := j.Move.Chunks() * j.Move.Prompt.HashBytes
	for id := range d.jobs.active {
		if other, _ := d.jobs.byID.get(id); other.Running() && other.Kind == registry.CommandMove {
			moves++
			tokens += other.Move.TokenCount
			hashBytes += other.Move.Chunks() * other.Move.Prompt.HashBytes
		}
	}
	if moves >= MaxRunningMoves || tokens > MaxMoveTokens || hashBytes > MaxMoveHashBytes {
		return JobLimit
	}
	return JobApplied
}

func (d *Directory) admitWarmUp(j *Job) JobVerdict {
	if d.isRegistered(j.Server) && d.replicatedCopyMark(j.Server.ID).Drain {
		return JobDraining
	}
	return d.admitCopy(j)
}

// admitCopy applies the limits that drains and warm-ups share. The job that the new one replaces does not count.
func (d *Directory) admitCopy(j *Job) JobVerdict {
	switch {
	case !d.isRegistered(j.Server):
		return JobStale
	case !d.jobs.byID.has(d.jobs.marks[j.Server.ID]) && len(d.jobs.marks) >= MaxStreams:
		return JobLimit
	}
	copies := 0
	for id := range d.jobs.active {
		other, _ := d.jobs.byID.get(id)
		isCopy := other.Kind == registry.CommandDrain || other.Kind == registry.CommandWarm
		if isCopy && other.Running() && other.Server.ID != j.Server.ID {
			copies++
		}
	}
	if copies >= MaxRunningCopies {
		return JobLimit
	}
	return JobApplied
}
