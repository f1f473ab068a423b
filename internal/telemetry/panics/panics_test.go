package panics

import (
	"errors"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/prometheus/client_golang/prometheus/testutil"
)

func faultyWork() { panic("planted bug") }

func TestGuard_LogsAndCountsPanics(t *testing.T) {
	var log strings.Builder
	logger, guard := hclog.New(&hclog.LoggerOptions{Output: &log}), NewGuard()

	if err := guard.Run(logger, "job-1", func() {}); err != nil {
		t.Errorf("Run without a panic = %v, want nil", err)
	}
	if err := guard.Run(logger, "job-2", faultyWork); !errors.Is(err, ErrPanicked) {
		t.Errorf("Run with a panic = %v, want %v", err, ErrPanicked)
	}
	if got := testutil.ToFloat64(guard.Metrics()); got != 1 {
		t.Errorf("count = %v, want 1", got)
	}
	for _, want := range []string{"job-2", "planted bug", "panics.faultyWork"} {
		if !strings.Contains(log.String(), want) {
			t.Errorf("log = %q, want it to contain %q", log.String(), want)
		}
	}
}

func TestGuard_NilRecovers(t *testing.T) {
	var guard *Guard
	if err := guard.Run(hclog.NewNullLogger(), "job", faultyWork); !errors.Is(err, ErrPanicked) {
		t.Errorf("Run = %v, want %v", err, ErrPanicked)
	}
}
