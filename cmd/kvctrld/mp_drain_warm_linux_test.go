package main

import (
	"context"
	"io"
	"strings"
	"testing"
)

// TestCopying_Terminal: a person sees how far it is, and nothing of a replica that does not answer for a moment, nor of
// a leader that is lost: the next one goes on with another event.
func TestCopying_Terminal(t *testing.T) {
	person, program := openTerminal(t)
	const event = `{"kind":"drain","source":{"instance_id":"a"},"created_us":1000000,`
	url := startScript(t, map[string][]string{
		"POST /instances/a/drain": {`{"event_id":"1"}`},
		"GET /events/1": {event + `"status":"running","copied_bytes":1048576,"left_bytes":3145728}`, "",
			event + `"status":"interrupted","finished_us":9}`},
		"GET /instances": {`{"instances":[{"instance_id":"a","draining":true,"event_id":"1"}]}`,
			`{"instances":[{"instance_id":"b","draining":true,"event_id":"0"},{"instance_id":"a","draining":true,` +
				`"event_id":"2"}]}`},
		"GET /events/2": {event + `"status":"running","copied_bytes":0,"left_bytes":3145728}`,
			event + `"status":"done","finished_us":2000000,"copied_bytes":3145728,"left_bytes":0}`},
	})
	var errs strings.Builder
	code := runWith(context.Background(), []string{"drain", "a", "--addr", url}, program, &errs)
	if code != 0 || errs.Len() > 0 {
		t.Errorf("exit %d, %s", code, errs.String())
	}
	program.Close()
	all, _ := io.ReadAll(person) // which ends with an error, since nobody writes any more
	said := string(all)
	for _, want := range []string{
		"\r1.0 MiB copied, 3.0 MiB left, 0 B/s\x1b[K", "\r4.0 MiB copied, 0 B left, ",
		"\r\x1b[Kcopied 4.0 MiB from a in 1s; 0 B not copied",
	} {
		if !strings.Contains(said, want) {
			t.Errorf("shown: %q\nwant %q", said, want)
		}
	}
}
