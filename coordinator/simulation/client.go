package simulation

import (
	"fmt"
	"slices"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobs"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/registry"
)

// client commits the entries that the REST API commits for an operator. Each request goes to a random replica.
type client struct {
	w        *world
	random   random
	requests int
}

func (w *world) newClient(name string) *client { return &client{w: w, random: w.random(name)} }

func (c *client) newID(kind string) string {
	c.requests++
	return fmt.Sprint(kind, "-", c.requests)
}

// The defaults of the REST API.
var defaultCopySpec = directory.CopySpec{MaxRequests: 4, WindowSeconds: 3600}

const defaultMoveTimeoutSeconds = 600

// copy starts a drain or a warm-up. done receives the finished job, or one without an ID if it was rejected.
func (c *client) copy(kind registry.CommandKind, s *server, spec directory.CopySpec,
	done func(directory.Job)) (id string) {
	if kind == registry.CommandDrain {
		return c.drain(s, drainOptions{CopySpec: spec}, done)
	}
	process, _ := c.w.directory().Process(s.id)
	job := directory.Job{ID: c.newID(string(kind)), Kind: kind, Server: process, Copy: spec}
	c.w.tracef("the operator starts %s of %s with %+v", job.ID, s.id, spec)
	c.createJob(job, done)
	return job.ID
}

// drainOptions are the settings of a drain.
type drainOptions struct {
	directory.CopySpec
	restart bool
}

// drain starts a drain. done is as for copy.
func (c *client) drain(s *server, options drainOptions, done func(directory.Job)) (id string) {
	process, _ := c.w.directory().Process(s.id)
	job := directory.Job{ID: c.newID("drain"), Kind: registry.CommandDrain, Server: process, Copy: options.CopySpec,
		CopyProgress: jobs.OpenAccount(c.w.directory(), process, options.restart)}
	c.w.tracef("the operator starts %s of %s with %+v", job.ID, s.id, options)
	c.createJob(job, done)
	return job.ID
}

// move starts a move. done is as for copy.
func (c *client) move(p *prompt, from, to *server, keepSource bool, done func(directory.Job)) {
	job, possible := c.moveJob(p, from, to)
	if !possible {
		done(directory.Job{})
		return
	}
	job.Move.KeepSource = keepSource
	c.w.tracef("the operator starts %s of %v from %s to %s (keep: %v)", job.ID, p, from.id, to.id, keepSource)
	c.createJob(job, done)
}

// moveJob returns a move with the default settings, unless the REST API would reject its target.
func (c *client) moveJob(p *prompt, from, to *server) (job directory.Job, possible bool) {
	d := c.w.directory()
	source, _ := d.Process(from.id)
	target, registered := d.Process(to.id)
	if !registered || d.Draining(to.id) {
		return job, false
	}
	job = directory.Job{ID: c.newID("move"), Kind: registry.CommandMove, Server: source, Move: directory.MoveSpec{
		Target:         target,
		TimeoutSeconds: defaultMoveTimeoutSeconds,
		ChunkSize:      int64(c.w.hasher.ChunkSize()),
		TokenCount:     int64(len(p.tokens)),
		Prompt: directory.MovePrompt{
			Namespace: chunks.Namespace{Model: p.Engine.Model, Salt: p.salt},
			WorldSize: int64(p.Engine.Ranks),
			HashBytes: int64(len(p.Chunks[0].Hash)),
			Tokens:    p.narrowTokens(),
			Hashes:    p.hashes(),
		},
	}}
	for rank := range p.Engine.Ranks {
		job.Move.Prompt.KVRanks = append(job.Move.Prompt.KVRanks, chunks.KVRank(p.Engine.Ranks, rank))
	}
	return job, true
}

func (c *client) createJob(job directory.Job, done func(directory.Job)) {
	w := c.w
	if _, registered := w.directory().Server(job.Server.ID); !registered {
		done(directory.Job{})
		return
	}
	job.Created = w.cluster.stamp(c.random.IntN(replicas))
	w.cluster.submit(func() []byte { return mpfsm.EncodeCreateJob(job) }, func(any) {
		if _, created := w.directory().Job(job.ID); !created {
			w.tracef("%s is rejected", job.ID)
			done(directory.Job{})
			return
		}
		if job.Kind == registry.CommandDrain {
			w.oracle.watchDrain(&job, w.server(job.Server.ID))
		}
		c.followJob(job.ID, done)
	})
}

// followJob polls a job until it has finished.
func (c *client) followJob(id string, done func(directory.Job)) {
	w := c.w
	firstTerm := w.cluster.term
	var copiedBytes int64
	w.every(fixed(time.Second), func() bool {
		job, _ := w.directory().Job(id)
		if job.CopyProgress.CopiedBytes < copiedBytes {
			w.violate("progress never goes backwards", "the copied bytes of %s fell from %d to %d",
				id, copiedBytes, job.CopyProgress.CopiedBytes)
		}
		copiedBytes = job.CopyProgress.CopiedBytes
		if job.Running() {
			return true
		}
		w.tracef("%s has ended: %+v, %+v, %+v", id, job.Result, job.MoveProgress, job.CopyProgress)
		w.count(fmt.Sprint(job.Kind, " ", job.Result.State))
		if job.Result.State == registry.EventDone && w.cluster.term != firstTerm {
			w.count("jobs that succeeded under a new leader")
		}
		done(job)
		return false
	})
}

func (c *client) cancel(jobID string) {
	c.w.tracef("the operator cancels %s", jobID)
	at := c.w.cluster.stamp(c.random.IntN(replicas))
	c.w.cluster.submit(func() []byte { return mpfsm.EncodeCancelJob(jobID, at) }, nil)
}

func (c *client) setQuota(salt string, bytes int64) {
	c.w.tracef("the operator sets the quota of %q to %d", salt, bytes)
	c.w.cluster.submit(func() []byte { return mpfsm.EncodeQuota(salt, bytes) }, nil)
}

// pin pins a prompt. With a TTL, the pin is a lease.
func (c *client) pin(p *prompt, ttl time.Duration) {
	w := c.w
	record := &pin{id: c.newID("pin"), prompt: p, endsAt: never}
	request := directory.PinRequest{
		Request:  c.random.Uint64(),
		Revision: w.directory().PinRevision(),
		ID:       record.id,
		Scope: directory.PinScope{Namespace: chunks.Namespace{Model: p.Engine.Model, Salt: p.salt},
			World: p.Engine.Ranks},
		Prompt:     directory.DigestPrompt(p.narrowTokens()),
		ChunkSize:  int64(w.hasher.ChunkSize()),
		Width:      len(p.Chunks[0].Hash),
		LeaseShare: 1,
	}
	now := w.cluster.clusterTime(c.random.IntN(replicas))
	_, request.Payload = mpfsm.SplitPinPayload(p.hashes(), now)
	if ttl > 0 {
		request.Until = now.Add(ttl + time.Second - 1).Unix()
		record.endsAt = w.now + ttl
	}
	w.cluster.submit(func() []byte { return mpfsm.EncodePin(request) }, func(result any) {
		outcome, err := mpfsm.DecodePinResult(result)
		w.tracef("%s of %v for %v: %+v, error %v", record.id, p, ttl, outcome, err)
		if err == nil && outcome.Status == directory.PinOK {
			record.acknowledgedAt = w.now
			w.oracle.pins = append(w.oracle.pins, record)
		}
	})
}

// releaseAny releases one of the pins that have not ended, if there is one.
func (c *client) releaseAny() {
	w := c.w
	i := slices.IndexFunc(w.oracle.pins, func(p *pin) bool { return p.endsAt > w.now && c.random.oneIn(2) })
	if i < 0 {
		return
	}
	record := w.oracle.pins[i]
	record.endsAt = w.now
	request := directory.ReleaseRequest{
		Request: c.random.Uint64(), Revision: w.directory().PinRevision(), Mode: directory.ReleaseByID, ID: record.id,
	}
	w.tracef("the client releases %s", record.id)
	w.cluster.submit(func() []byte { return mpfsm.EncodeRelease(request) }, nil)
}
