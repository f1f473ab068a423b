package cli

import (
	"context"
	"io"
	"strings"
	"testing"
)

// The script has a 503 and a leader change, after which the job continues under a new operation ID. The progress line
// must hide both.
func TestDrain_ShowsContinuousProgressOnATerminalAcrossAFailover(t *testing.T) {
	t.Parallel()
	userEnd, programEnd := openTerminal(t)
	const event = `{"kind":"drain","source":{"instance_id":"a"},"created_us":1000000,`
	url := startScriptedCoordinator(t, map[string][]string{
		"POST /instances/a/drain": {`{"event_id":"1"}`},
		// Operation 1 copies 1 MiB of 4. Then a poll gets a 503, and the next one finds it interrupted.
		"GET /events/1": {
			event + `"status":"running","copied_bytes":1048576,"left_bytes":3145728}`,
			"",
			event + `"status":"interrupted","finished_us":9}`,
		},
		// The new leader takes a moment to resume the drain as operation 2. The drain of b is unrelated.
		"GET /instances": {
			`{"instances":[{"instance_id":"a","draining":true,"event_id":"1"}]}`,
			`{"instances":[{"instance_id":"b","draining":true,"event_id":"0"},` +
				`{"instance_id":"a","draining":true,"event_id":"2"}]}`,
		},
		// Operation 2 copies the remaining 3 MiB.
		"GET /events/2": {
			event + `"status":"running","copied_bytes":0,"left_bytes":3145728}`,
			event + `"status":"done","finished_us":2000000,"copied_bytes":3145728,"left_bytes":0}`,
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
