package httpapi

import (
	"errors"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// TestCodes_WhatAnErrorProves: the verdict decides whether a command is sent again.
func TestCodes_WhatAnErrorProves(t *testing.T) {
	for _, c := range []struct {
		err  error
		code rest.Code
		want rest.Verdict
	}{
		{&cluster.NotLeaderError{}, rest.CodeNotLeader, rest.NotDone},
		{cluster.ErrIsLeader, rest.CodeNotLeader, rest.NotDone},
		{fmt.Errorf("x: %w", cluster.ErrNoLeader), rest.CodeNoLeader, rest.NotDone},
		{cluster.ErrStarting, rest.CodeStarting, rest.NotDone},
		{cluster.ErrStopped, rest.CodeStopping, rest.NotDone},
		{executor.ErrNotLeading, rest.CodeNoLeader, rest.NotDone},
		{fmt.Errorf("%w: %w", cluster.ErrUnknownOutcome, cluster.ErrStopped), rest.CodeUnknownOutcome, rest.MaybeDone},
		{fmt.Errorf("%w: %w", executor.ErrOutcomeUnknown, cluster.ErrNotLeader), rest.CodeUnknownOutcome,
			rest.MaybeDone},
		{executor.ErrBusy, rest.CodeBusy, rest.Final},
		{cluster.ErrUnreachable, rest.CodePeer, rest.Final}, // of a replica that is to join
		{&executor.CommandError{Cause: executor.CauseInterrupted}, rest.CodeInterrupted, rest.Final},
		{errors.New("anything"), rest.CodeInternal, rest.Final},
	} {
		if got := problemOf(c.err).Code; got != c.code || rest.Kinds[got].Verdict != c.want {
			t.Errorf("%v: %s, %d; want %s, %d", c.err, got, rest.Kinds[got].Verdict, c.code, c.want)
		}
	}
	for _, cause := range []executor.Cause{
		executor.CauseWorkerError, executor.CauseBadAnswer, executor.CauseTimeout, executor.CauseUnreachable,
		executor.CauseNoLocation, executor.CauseNoEffect, executor.CauseNotArrived,
		executor.CauseDisagree, executor.CausePartial, executor.CauseUnsent, executor.CauseInterrupted,
	} {
		if _, ok := rest.Kinds[rest.Code(cause)]; !ok {
			t.Errorf("cause %s has no code", cause)
		}
	}
	for c, kind := range rest.Kinds {
		if (kind.Status == 503) != (kind.Retry > 0) || kind.Verdict != rest.Final && kind.Status != 503 {
			t.Errorf("%s: %+v", c, kind)
		}
	}
}
