package cli

import (
	"context"
	"strings"
	"testing"
)

func TestSimulate_RejectsInvalidFlags(t *testing.T) {
	for _, tt := range []struct {
		args       []string
		wantStderr string
	}{
		{[]string{"simulate", "--mp", "--pull", "a:1"}, "--mp and --pull"},
		{[]string{"simulate", "--coordinator", "ftp://a"}, "--coordinator: "},
		{[]string{"simulate", "--mp", "--chunk-size", "-1"}, "chunk size -1"},
	} {
		checkExit(t, exitConfig, tt.wantStderr, tt.args...)
	}
}

func TestSimulate_MPServersConnectWithMutualTLS(t *testing.T) {
	url, files := startMutualTLSServer(t, `{}`)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var stderr strings.Builder
	args := []string{"simulate", "--coordinator", url, "--instances", "1", "--rate", "-1",
		"--cacert", files.caFile, "--cert", files.certFile, "--key", files.keyFile}
	// The first line of output reports that the servers have registered, and ends the simulation.
	if code := runCommandLine(ctx, args, writeNotifier(stop), &stderr); code != 0 {
		t.Errorf("got exit code %d and stderr %q, want 0", code, &stderr)
	}
}
