package servers

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"math"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// This file starts and cancels drains and warm-ups, and reports their progress. Together they are
// called copy jobs. drain.go and warm.go carry them out.

// MaxRequests is the highest number of prefetch requests that one drain or warm-up can have in flight.
const MaxRequests = 64

// Defaults of the limits of a drain or warm-up.
const (
	defaultMaxRequests   = 4
	defaultWindowSeconds = 3600
)

// Reasons why chunks are unsaved.
const (
	reasonTokensForgotten     = "tokens_forgotten"     // the prefix store lacks the token IDs of the chunk
	reasonParentUnknown       = "parent_unknown"       // the chunk cannot be traced to the beginning of its prompt
	reasonNoTokens            = "no_tokens"            // the server never reports token IDs
	reasonNoOtherServer       = "no_other_server"      // no eligible server has an engine for the model
	reasonNoRoom              = "no_room"              // the eligible servers have no room in L1
	reasonNotLoaded           = "not_loaded"           // prefetches failed or found nothing
	reasonPrefetchUnsupported = "prefetch_unsupported" // LMCache cannot prefetch the model
	reasonUnconfirmed         = "unconfirmed"          // the other copy may be temporary
	reasonNotIndexed          = "not_indexed"          // the server holds chunks whose reports were lost
	reasonEvicted             = "evicted"              // the server deleted the chunk before it was copied
)

// ErrMinSavedUnsupported is returned for a drain with a minimum saved fraction while the cluster is
// below format level 4. A replica of an earlier release would ignore the minimum.
var ErrMinSavedUnsupported = errors.New("min_saved needs format level 4: finish the upgrade of all replicas")

// Copied is the progress of a drain or warm-up.
type Copied struct {
	Copied  int64     `json:"copied_bytes"` // loaded and reported by targets; never decreases
	Left    int64     `json:"left_bytes"`   // neither copied nor given up
	Unsaved []Unsaved `json:"unsaved"`      // given up, by reason
	// SavedFraction is, of the bytes that only the drained server held, the share that is confirmed
	// elsewhere. It is nil for a warm-up, and for a drain that an earlier release ran.
	SavedFraction *float64 `json:"saved_fraction,omitempty"`
	// IndexIncomplete is true if events of the drained server were lost, so it may hold more.
	IndexIncomplete bool `json:"index_incomplete,omitempty"`
	// FailureReason is a stable code, and Error the explanation, of why the job failed.
	FailureReason string `json:"failure_reason,omitempty"`
	Error         string `json:"error,omitempty"`
}

// Unsaved is the amount that a drain or warm-up has given up for one reason.
type Unsaved struct {
	Reason string `json:"reason"`
	Keys   int64  `json:"keys"`
	Bytes  int64  `json:"bytes"`
}

// DrainingError is returned when a request would copy chunks to a server that is drained.
type DrainingError struct{ ID string }

func (e *DrainingError) Error() string {
	return "MP server " + Quote(e.ID) + " is drained and accepts no copies"
}

// CopyRequest starts a drain or warm-up, or changes the limits of the one that is running. A limit
// that is nil or 0 keeps its current value, or gets its default.
type CopyRequest struct {
	EventID string               // generated if empty
	Kind    registry.CommandKind // CommandDrain or CommandWarm
	Server  string

	BytesPerSecond *int64   // default: 0, which is unlimited
	MaxRequests    int64    // default: 4
	WindowSeconds  int64    // default: 3600
	MinSaved       *float64 // only for a drain; default: 0
}

// applyTo returns limits with those of the request.
func (r *CopyRequest) applyTo(limits directory.CopySpec) directory.CopySpec {
	if r.BytesPerSecond != nil {
		limits.BytesPerSecond = *r.BytesPerSecond
	}
	if r.MinSaved != nil {
		limits.MinSavedPPM = int64(math.Ceil(*r.MinSaved*1e6 - 1e-6))
	}
	limits.MaxRequests = cmp.Or(r.MaxRequests, limits.MaxRequests, defaultMaxRequests)
	limits.WindowSeconds = cmp.Or(r.WindowSeconds, limits.WindowSeconds, defaultWindowSeconds)
	return limits
}

// StartCopy starts a drain or warm-up and returns its ID. If one of the same kind is running for the
// server, that job gets the request's limits and its ID is returned. StartCopy is idempotent.
//
// Errors: *UnknownServerError, *DrainingError, ErrMinSavedUnsupported, lifecycle.ErrBusy, and those of
// the log.
func (c *Commander) StartCopy(ctx context.Context, r CopyRequest) (eventID string, err error) {
	if err := c.level3.changingMarks.Acquire(ctx, 1); err != nil {
		return "", err
	}
	defer c.level3.changingMarks.Release(1)
	d := c.opts.Directory
	_, isJob := d.Job(r.EventID)
	if _, isEvent := c.opts.Registry().Event(r.EventID); isJob || isEvent {
		return r.EventID, nil
	}
	r.EventID = cmp.Or(r.EventID, NewEventID(r.Kind))
	if !d.KnowsLevel4() {
		return c.level3.startCopy(ctx, &r)
	}
	if err := c.level3.adopt(ctx, r.Server); err != nil {
		return "", err
	}

	process, registered := d.Process(r.Server)
	if !registered {
		return "", &UnknownServerError{ID: r.Server}
	}
	running, found := d.MarkingJob(r.Server)
	if found && running.Running() && running.Kind == r.Kind && running.Server.RegistrationID == process.RegistrationID {
		limits := r.applyTo(running.Copy)
		if limits == running.Copy {
			return running.ID, nil
		}
		verdict, err := c.jobs.propose(ctx, coordinator.EncodeJobLimits(running.ID, limits))
		if err != nil || verdict == directory.JobApplied {
			return running.ID, err
		}
		// The job has just finished, so the request starts a new one.
	}
	err = c.jobs.create(ctx, directory.Job{
		ID:      r.EventID,
		Kind:    r.Kind,
		Created: nowMicros(),
		Server:  process,
		Copy:    r.applyTo(directory.CopySpec{}),
	})
	if err != nil {
		return "", err
	}
	return r.EventID, nil
}

// Copy is StartCopy for the request in x. A negative x.Bytes keeps the current rate limit.
func (c *Commander) Copy(ctx context.Context, server string, x directory.Copying) (eventID string, err error) {
	request := CopyRequest{
		EventID:       x.Event,
		Kind:          kindOf(x),
		Server:        server,
		MaxRequests:   x.Requests,
		WindowSeconds: x.Window,
	}
	if x.Bytes >= 0 {
		request.BytesPerSecond = &x.Bytes
	}
	return c.StartCopy(ctx, request)
}

func kindOf(mark directory.Copying) registry.CommandKind {
	if mark.Drain {
		return registry.CommandDrain
	}
	return registry.CommandWarm
}

// StopCopying cancels a server's drain, or else its warm-up. A drained server returns to normal
// service. It is idempotent.
//
// Errors: *UnknownServerError, and those of the log.
func (c *Commander) StopCopying(ctx context.Context, server string, drain bool) error {
	if err := c.level3.changingMarks.Acquire(ctx, 1); err != nil {
		return err
	}
	defer c.level3.changingMarks.Release(1)
	if err := c.level3.stopCopy(ctx, server, drain); err != nil {
		return err
	}
	job, found := c.opts.Directory.MarkingJob(server)
	if !found || (job.Kind == registry.CommandDrain) != drain {
		return nil
	}
	_, err := c.jobs.propose(ctx, coordinator.EncodeCancelJob(job.ID, nowMicros()))
	return err
}

// Copied returns the progress or the result of a drain or warm-up.
func (c *Commander) Copied(ctx context.Context, event *registry.Event) (copied Copied) {
	if event.State.Final() && json.Unmarshal([]byte(event.Detail), &copied) != nil {
		copied.Error = event.Detail // The job never started, or its leader was lost below format level 4.
	}
	c.readProgress(ctx, event, &copied)
	if copied.Unsaved == nil {
		copied.Unsaved = []Unsaved{}
	}
	return copied
}
