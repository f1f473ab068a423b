package cli

import (
	"context"
	"io"
	"strings"
	"testing"
)

// A poll gets a 503 while the leader changes. The progress line must hide that.
func TestDrain_ShowsContinuousProgressOnATerminalAcrossAFailover(t *testing.T) {
	t.Parallel()
	userEnd, programEnd := openTerminal(t)
	const event = `{"kind":"drain","source":{"instance_id":"a"},"created_us":1000000,`
	url := startScriptedCoordinator(t, map[string][]string{
		"POST /instances/a/drain": {`{"event_id":"1"}`},
		"GET /events/1": {
			event + `"status":"running","copied_bytes":1048576,"left_bytes":3145728}`,
			"",
			event + `"status":"running","copied_bytes":1048576,"left_bytes":3145728}`,
			event + `"status":"done","finished_us":2000000,"copied_bytes":4194304,"left_bytes":0,"can_stop":true}`,
		},
	})
	var stderr strings.Builder
	code := runCommandLine(context.Background(), []string{"drain", "a", "--addr", url}, programEnd, &stderr)
	if code != 0 || stderr.Len() > 0 {
		t.Errorf("got exit code %d and stderr %q, want 0 and no errors", code, stderr.String())
	}
	programEnd.Close()
	all, _ := io.ReadAll(userEnd) // Reading a closed terminal ends with an error instead of EOF.
	output := string(all)
	// \r returns to the start of the line, and \x1b[K erases the rest of it.
	for _, want := range []string{
		"\r1.0 MiB copied, 3.0 MiB left, 0 B/s\x1b[K",
		"\r4.0 MiB copied, 0 B left, ",
		"\r\x1b[Kcopied 4.0 MiB from a in 1s; 0 B not copied",
	} {
		if !strings.Contains(output, want) {
			t.Errorf("got output %q, want it to contain %q", output, want)
		}
	}
}
