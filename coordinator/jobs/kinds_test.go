package jobs

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/jobview"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// The tables of all layers must agree on which kinds of operation are jobs.
func TestKinds_AllLayersAgree(t *testing.T) {
	for _, name := range append([]registry.CommandKind{"defragment"}, registry.CommandKinds...) {
		t.Run(string(name), func(t *testing.T) {
			_, isJob := kinds[name]
			job := directory.Job{ID: "job", Kind: name, Purge: purge.Spec{Filter: purge.Filter{Model: "m"}}}
			job.PurgeProgress.Phase = purge.PhaseSurvey
			d := &directory.Directory{}
			state := fsm.New(fsm.Options{Planes: []fsm.Plane{mpfsm.Plane{Directory: d}}})
			state.Apply(&raft.Log{Index: 1, Term: 1, Data: fsm.EncodeRaiseLevel(registry.NewestLevel)})

			if err := state.Check(mpfsm.EncodeCreateJob(job)); (err == nil) != isJob {
				t.Errorf("checking the entry returned %v, want success: %t", err, isJob)
			}
			if verdict := d.CreateJob(job); (verdict != directory.JobGone) != isJob {
				t.Errorf("CreateJob returned verdict %d, want the kind to be known: %t", verdict, isJob)
			}
			if isJob && len(jobview.Report(&job)) == 0 {
				t.Error("the job has no report")
			}
		})
	}
}

// memoryRecord is a Record that stores updates immediately.
type memoryRecord struct{ job directory.Job }

func (m *memoryRecord) Load() (directory.Job, bool) { return m.job, m.job.Running() }

func (m *memoryRecord) Update(_ *plan.Task, status directory.JobStatus) (directory.JobVerdict, error) {
	m.job.JobStatus = status
	return directory.JobApplied, nil
}

func TestRun_UnknownKindFails(t *testing.T) {
	record := &memoryRecord{job: directory.Job{ID: "job", Kind: "defragment"}}
	actions := New(&Env{}, record).Step(time.Unix(1, 0), plan.Start{})
	if result := record.job.Result; result.State != registry.EventFailed || result.Cause != CauseUnsupported {
		t.Errorf("got result %+v, want a failure with cause %s", result, CauseUnsupported)
	}
	if len(actions) != 1 {
		t.Errorf("got actions %v, want only an exit", actions)
	}
}
