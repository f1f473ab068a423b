package jobs

import (
	"cmp"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/registry"
)

// reconciler spawns a planner for each running job in the replicated state, and keeps the marks of servers current.
type reconciler struct {
	*plan.Agenda
	*Env
	working map[string]bool // IDs of the jobs that have a planner
	marking map[string]bool // IDs of the jobs with a proposal about their mark in flight

	lateDeletes lateDeletes
}

// NewReconciler returns the planner that runs all replicated jobs during one leader term. It never exits.
func NewReconciler(env *Env) plan.Planner {
	r := &reconciler{Env: env, working: map[string]bool{}, marking: map[string]bool{}}
	r.Agenda = plan.New(func(t *plan.Task) {
		r.lateDeletes = inheritLateDeletes(r.Directory, r.Now())
		t.Go(r.poll)
		for {
			t.Do(&plan.AwaitJob{})
			r.reconcile()
		}
	})
	return r
}

func (r *reconciler) poll(t *plan.Task) {
	for {
		r.reconcile()
		t.Sleep(pollInterval)
	}
}

func (r *reconciler) reconcile() {
	active := r.Directory.ActiveJobs()
	slices.SortFunc(active, func(a, b directory.Job) int { return cmp.Compare(a.ID, b.ID) })
	for _, job := range active {
		if job.MarksServer && !r.marking[job.ID] {
			r.reconcileMark(&job)
		}
		if job.Running() && !r.working[job.ID] {
			id := job.ID
			r.Go(func(t *plan.Task) { r.runJob(t, id) })
		}
	}
}

// runJob spawns the planner of a job. If it cannot commit its result, the job stays running and is started again.
func (r *reconciler) runJob(t *plan.Task, id string) {
	r.working[id] = true
	defer delete(r.working, id)

	record := replicatedJob{directory: r.Directory, id: id}
	run := New(r.Env, record)
	run.lateDeletes = r.lateDeletes
	spawn := &plan.Spawn{Name: id, Planner: run}
	t.Do(spawn)
	if spawn.Panicked {
		r.failJob(t, record)
	}

	if job, known := r.Directory.Job(id); known && !job.Running() {
		r.LogResult(&job)
		if lacksResponse(&job) {
			r.lateDeletes = r.lateDeletes.update(r.Directory, r.Now())
		}
	}
}

// failJob stores the failure of a job whose planner has panicked, and returns when the job has finished. An update that
// the planner left in flight can make the first attempt stale. If an attempt panics too, the job can only be cancelled.
func (r *reconciler) failJob(t *plan.Task, record replicatedJob) {
	for canStore := true; ; t.Sleep(pollInterval) {
		if canStore {
			spawn := &plan.Spawn{Name: record.id, Planner: NewFailure(r.Env, record)}
			t.Do(spawn)
			canStore = !spawn.Panicked
		}
		if _, running := record.Load(); !running {
			return
		}
	}
}

// reconcileMark binds a job to the new registration of the same process, so that the server stays marked. If the
// process has ended and the job has finished, it removes the mark. The next poll retries a failed proposal.
func (r *reconciler) reconcileMark(job *directory.Job) {
	var entry []byte
	switch state, registrationID := r.Directory.ProcessState(job.Server); {
	case state == directory.ProcessReregistered:
		entry = mpfsm.EncodeRebindJob(job.ID, registrationID)
	case state == directory.ProcessEnded && !job.Running():
		entry = mpfsm.EncodeCancelJob(job.ID, r.Timestamp(r.Now()))
	default:
		return
	}
	id := job.ID
	r.marking[id] = true
	r.Go(func(t *plan.Task) {
		t.Do(&plan.Propose{Entry: entry})
		delete(r.marking, id)
	})
}

// LogResult logs the outcome and the totals of a finished job.
func (env *Env) LogResult(job *directory.Job) {
	kind := kindOf(job.Kind)
	fields := append([]any{"event_id", job.ID}, kind.logFields(job)...)
	if job.Result.State == registry.EventDone {
		env.Logger.Info(kind.noun+" succeeded", fields...)
		return
	}
	fields = append(fields, "reason", job.Result.Cause, "error", jobview.Message(job))
	env.Logger.Warn(kind.noun+" failed", fields...)
}

// replicatedJob is the Record of a job in the replicated state.
type replicatedJob struct {
	directory Directory
	id        string
}

// Load implements Record.
func (j replicatedJob) Load() (directory.Job, bool) {
	job, known := j.directory.Job(j.id)
	return job, known && job.Running()
}

// Update implements Record. Updates are idempotent, so it retries until the entry is committed.
func (j replicatedJob) Update(t *plan.Task, status directory.JobStatus) (directory.JobVerdict, error) {
	job, _ := j.directory.Job(j.id)
	proposal := &plan.Propose{Entry: kindOf(job.Kind).encodeUpdate(j.id, status), Retry: true}
	t.Do(proposal)
	if proposal.Err != nil {
		return 0, proposal.Err
	}
	verdict, err := mpfsm.DecodeJobVerdict(proposal.Result)
	if verdict == directory.JobStale && proposal.Repeated {
		verdict = directory.JobApplied // by an earlier attempt
	}
	return verdict, err
}
