package httpapi

import (
	"errors"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// TestCodes_Verdicts tests each error's code and verdict. The verdict determines whether a command is retried.
func TestCodes_Verdicts(t *testing.T) {
	for _, tt := range []struct {
		name     string
		err      error
		wantCode rest.Code
		want     rest.Verdict
	}{
		{"not the leader", &cluster.NotLeaderError{}, rest.CodeNotLeader, rest.NotDone},
		{"already the leader", cluster.ErrIsLeader, rest.CodeNotLeader, rest.NotDone},
		{"no leader", fmt.Errorf("x: %w", cluster.ErrNoLeader), rest.CodeNoLeader, rest.NotDone},
		{"starting", cluster.ErrStarting, rest.CodeStarting, rest.NotDone},
		{"stopped", cluster.ErrStopped, rest.CodeStopping, rest.NotDone},
		{"executor is not leading", lifecycle.ErrNotLeading, rest.CodeNoLeader, rest.NotDone},
		{"stopped during a proposal", fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, cluster.ErrStopped),
			rest.CodeUnknownOutcome, rest.MaybeDone},
		{"deposed during a command", fmt.Errorf("%w: %w", lifecycle.ErrOutcomeUnknown, cluster.ErrNotLeader),
			rest.CodeUnknownOutcome,
			rest.MaybeDone},
		{"busy", lifecycle.ErrBusy, rest.CodeBusy, rest.Final},
		{"joining replica is unreachable", cluster.ErrUnreachable, rest.CodePeer,
			rest.Final},
		{"interrupted", &executor.CommandError{Cause: executor.CauseInterrupted}, rest.CodeInterrupted, rest.Final},
		{"unknown error", errors.New("anything"), rest.CodeInternal, rest.Final},
	} {
		t.Run(tt.name, func(t *testing.T) {
			code := problemOf(tt.err).Code
			wantEqual(t, "code", code, tt.wantCode)
			wantEqual(t, "verdict", rest.Kinds[code].Verdict, tt.want)
		})
	}
}

func TestCodes_CoverEveryCause(t *testing.T) {
	for _, cause := range []executor.Cause{
		executor.CauseWorkerError, executor.CauseBadResponse, executor.CauseTimeout, executor.CauseUnreachable,
		executor.CauseNoLocation, executor.CauseNoEffect, executor.CauseNotArrived,
		executor.CauseDisagree, executor.CausePartial, executor.CauseUnsent, executor.CauseInterrupted,
	} {
		if _, ok := rest.Kinds[rest.Code(cause)]; !ok {
			t.Errorf("got no entry for the cause %s in rest.Kinds, want one", cause)
		}
	}
}

func TestCodes_Only503IsRetried(t *testing.T) {
	for code, kind := range rest.Kinds {
		wantEqual(t, string(code)+" has a retry delay", kind.Retry > 0, kind.Status == 503)
		if kind.Verdict != rest.Final {
			wantEqual(t, "status of "+string(code), kind.Status, 503)
		}
	}
}
