package app

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/telemetry/panics"
)

func TestSupervisedTasks_RestartInTheSameTerm(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var terms []uint64
		p := &process{log: hclog.NewNullLogger(), panics: panics.NewGuard(), tasks: []cluster.LeaderTask{{
			Name: "leases",
			Run: func(_ context.Context, term uint64) error {
				terms = append(terms, term)
				if len(terms) == 1 {
					panic("planted bug")
				}
				return nil
			},
			Pause: func(time.Time) cluster.Pause { return nil },
		}}}
		task := p.supervisedTasks()[0]
		if err := task.Run(t.Context(), 7); err != nil || !slices.Equal(terms, []uint64{7, 7}) {
			t.Errorf("got %v after runs in the terms %v, want nil after two runs in term 7", err, terms)
		}
		if task.Pause == nil {
			t.Error("Pause = nil, want that of the task")
		}
	})
}
