package cli

import (
	"errors"
	"fmt"
	"net"
	"syscall"
	"testing"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
)

func TestWithExitCode_MapsEachCauseToItsCode(t *testing.T) {
	_, listenErr := net.Listen("tcp", "203.0.113.1:1")
	for _, c := range []struct {
		name string
		err  error
		want int
	}{
		{name: "unclassified error", err: errors.New("out of luck"), want: exitFailed},
		{name: "configuration", err: configError(errors.New("port is -1")), want: exitConfig},
		{name: "cluster options", err: fmt.Errorf("%w: node id", cluster.ErrOptions), want: exitConfig},
		{name: "data directory", err: fmt.Errorf("%w: held", cluster.ErrDataDir), want: exitDataDir},
		{
			name: "data directory on a full disk",
			err:  fmt.Errorf("%w: %w", cluster.ErrDataDir, syscall.ENOSPC),
			want: exitStorage,
		},
		{
			name: "REST or peer address of another host",
			err:  fmt.Errorf("peer port: %w", listenErr),
			want: exitAddress,
		},
		{name: "disk", err: fmt.Errorf("%w: hangs", cluster.ErrStore), want: exitStorage},
		{name: "removed while running", err: fmt.Errorf("node n3: %w", cluster.ErrRemoved), want: exitRemoved},
		{
			name: "removed, at the next start",
			err:  fmt.Errorf("%w: %w", cluster.ErrDataDir, cluster.ErrRemoved),
			want: exitRemoved,
		},
		{name: "entry", err: fmt.Errorf("stopped: %w", &fsm.RejectedError{Index: 7}), want: exitEntry},
	} {
		var exit *exitError
		if err := withExitCode(c.err); !errors.As(err, &exit) || exit.code != c.want {
			t.Errorf("%s: got %#v, want exit code %d", c.name, err, c.want)
		}
	}
	if err := withExitCode(nil); err != nil {
		t.Errorf("got %v for a nil error, want nil", err)
	}
}
