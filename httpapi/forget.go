package httpapi

import (
	"context"
	"fmt"
	"net/http"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// forgotten is the response of /admin/forget.
type forgotten struct {
	Instance string  `json:"instance_id"`
	Workers  []int64 `json:"workers"`
}

// forget removes an engine, or one of its workers. It is idempotent: if a retry finds no such engine, the first attempt
// has removed it.
func (s *Server) forget(t replica.RequestOptions, vs rest.Values) (*replica.Mutation, error) {
	if s.opts.Forget == nil {
		return nil, &rest.Problem{Code: rest.CodeNotFound, Detail: "this replica does not serve in-process engines"}
	}
	instance := vs["instance_id"].Str
	var worker *int64
	m := &replica.Mutation{
		What: fmt.Sprintf("removal of instance %q", instance), Longest: replica.AdminWait(t), Repeats: true,
		DoneIf: codeUnknown, Done: forgotten{instance, []int64{}},
	}
	unknown := rest.Problemf(codeUnknown, "instance %q is not registered", instance)
	if w := vs["worker_id"]; w.Present {
		if w.OverflowsInt64() {
			return nil, &rest.UnparsableBodyError{Why: "the worker id does not fit in 64 bits"}
		}
		worker = &w.Ints[0]
		m.What = fmt.Sprintf("removal of worker %d of instance %q", *worker, instance)
		m.DoneIf = codeUnknownWorker
		m.Done = forgotten{instance, []int64{*worker}}
		unknown = rest.Problemf(codeUnknownWorker, "instance %q has no worker %d", instance, *worker)
	}
	m.Act = func(ctx context.Context) (int, any, error) {
		gone, err := s.opts.Forget(ctx, instance, worker)
		if err == nil && len(gone) == 0 {
			err = unknown
		}
		return http.StatusOK, forgotten{instance, gone}, err
	}
	return m, nil
}
