package cli

import (
	"bufio"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/telemetry/skipreason"
)

func TestDrainAndWarm_PrintVerdictAndExitCode(t *testing.T) {
	const started = `{"event_id":"e"}`
	finishedJob := func(extraFields string) string {
		return `{"event_id":"e","kind":"drain","source":{"instance_id":"a/b"},"created_us":1000000,` +
			`"finished_us":3000000,` + extraFields + `}`
	}
	for _, tt := range []struct {
		name        string
		args        string
		finalState  string // response of GET /events/e
		fleet       string // instances in the response of GET /instances
		wantRequest string // substring of the requests
		code        int
		stdout      string
		stderr      string
	}{
		{
			name:        "drain",
			args:        "drain a/b --max-rate 1.5GB/s --max-requests 2 --window 90m",
			finalState:  finishedJob(`"status":"done","copied_bytes":3221225472,"left_bytes":0,"unsaved":[]`),
			wantRequest: `"max_bytes_per_second":1500000000,"max_requests":2,"window_seconds":5400}`,
			stdout:      "copied 3.0 GiB from a/b in 2s; 0 B not copied\ndrain succeeded: a/b can be stopped.",
		},
		{
			name: "partly saved",
			args: "drain a/b",
			finalState: finishedJob(`"status":"done","copied_bytes":3072,` +
				`"saved_fraction":0.99999,"index_incomplete":true,"unsaved":[{"reason":"no_tokens","bytes":1024},` +
				`{"reason":"new","bytes":1}]`),
			stdout: "1.0 KiB not copied; 99.9% of the known data at risk is saved\n  1.0 KiB: " +
				skipreason.Explanations["no_tokens"] + "\n  1 B: new\nwarning: the index of a/b is incomplete",
		},
		{
			name: "below the minimum",
			args: "drain a/b --min-saved 0.5",
			finalState: finishedJob(`"status":"failed","copied_bytes":1,"left_bytes":3,"saved_fraction":0.25,` +
				`"failure_reason":"below_min_saved","error":"too little"`),
			wantRequest: `"min_saved":0.5}`,
			code:        1,
			stdout:      "25% of the data at risk is saved\n",
			stderr:      "drain of a/b failed: too little",
		},
		{
			name: "data outside the window, and new data",
			args: "drain a/b",
			finalState: finishedJob(`"status":"done","copied_bytes":1,"unsaved":[],` +
				`"outside_window_bytes":2048,"new_unique_bytes":1024`),
			stdout: "  2.0 KiB: last used before the window and not counted; raise --window to copy it\n" +
				"drain succeeded, but stopping a/b now would lose 1.0 KiB that it has gained since.",
		},
		{
			name:        "for a restart",
			args:        "drain a/b --restart",
			finalState:  finishedJob(`"status":"done","unsaved":[],"saved_fraction":1,"restart":true,"can_stop":true`),
			wantRequest: `"restart":true}`,
			stdout:      "that a restart would lose\ndrain succeeded: a/b can be restarted.",
		},
		{
			name:       "repeated",
			args:       "drain a/b",
			finalState: finishedJob(`"status":"done","unsaved":[],"saved_fraction":1,"at_risk_bytes":9`),
			stdout:     "copied 0 B from a/b in 2s; 0 B not copied; 100% of the data at risk is saved\n",
		},
		{
			name:       "shown while it runs",
			args:       "events e",
			finalState: `{"kind":"drain","copied_bytes":3,"pending_bytes":2,"left_bytes":4,"saved_fraction":0.125}`,
			stdout:     "copied 3 B, 2 B pending confirmation, 4 B left, 12.5% saved\n",
		},
		{
			name:   "invalid minimum",
			args:   "drain a/b --min-saved 90",
			code:   2,
			stderr: "from 0 to 1",
		},
		{
			name:       "nothing to copy",
			args:       "drain a/b",
			finalState: finishedJob(`"status":"done","copied_bytes":0,"left_bytes":0,"unsaved":[]`),
			stdout:     "nothing to copy: a/b has no recently used chunks that exist only there\n",
		},
		{
			name:       "changed while finishing",
			args:       "drain a/b",
			finalState: finishedJob(`"status":"done","copied_bytes":1,"left_bytes":2048,"unsaved":[]`),
			stdout:     "2.0 KiB not copied\n  2.0 KiB: stored or evicted while the drain was finishing",
		},
		{
			name: "nothing copied",
			args: "drain a/b",
			finalState: finishedJob(`"status":"failed","copied_bytes":0,"left_bytes":0,` +
				`"unsaved":[{"reason":"no_other_server","keys":3,"bytes":1024}]`),
			fleet:  `{"instance_id":"a/b","draining":true,"drain_failed":true,"event_id":"e"}`,
			code:   1,
			stdout: "copied 0 B from a/b in 2s; 1.0 KiB not copied\n  1.0 KiB: no other MP server",
			stderr: "nothing could be copied",
		},
		{
			name: "cancelled",
			args: "drain a/b",
			finalState: finishedJob(`"status":"failed","copied_bytes":1,"left_bytes":9,"unsaved":[],` +
				`"failure_reason":"cancelled"`),
			code:   1,
			stdout: "copied 1 B from a/b in 2s; 9 B not copied\n",
			stderr: "it was cancelled",
		},
		{
			name: "failed",
			args: "warm a/b",
			finalState: finishedJob(`"status":"failed","copied_bytes":0,"left_bytes":9,"unsaved":[],` +
				`"error":"'a/b' has left or restarted"`),
			code:   1,
			stderr: "warm-up of a/b failed: 'a/b' has left or restarted",
		},
		{
			name:       "never started",
			args:       "warm a/b",
			finalState: finishedJob(`"status":"interrupted","error":"the leader changed"`),
			code:       1,
			stderr:     "warm-up of a/b failed: the leader changed",
		},
		{
			name:   "mistyped",
			args:   "drain b",
			code:   2,
			stderr: "404",
		},
		{
			name:        "warm",
			args:        "warm a/b",
			finalState:  finishedJob(`"status":"done","copied_bytes":999,"left_bytes":0,"unsaved":[]`),
			wantRequest: "POST /instances/a%2Fb/warm",
			stdout:      "copied 999 B to a/b in 2s; 0 B not copied\n",
		},
		{
			name:       "json",
			args:       "drain a/b --json",
			finalState: finishedJob(`"status":"done","copied_bytes":7`),
			stdout:     `"copied_bytes":7}` + "\n",
		},
		{
			name:   "without waiting",
			args:   "drain a/b --wait=false",
			stdout: "drain started (operation e); run kvctrld events e to see its progress\n",
		},
		{
			name:        "cancel a drain",
			args:        "drain a/b --stop",
			wantRequest: "DELETE /instances/a%2Fb/drain",
			stdout:      "drain cancelled: a/b is back in normal service\n",
		},
		{
			name:        "cancel a warm-up",
			args:        "warm a/b --stop",
			wantRequest: "DELETE /instances/a%2Fb/warm",
			stdout:      "warm-up of a/b cancelled\n",
		},
		{
			name:   "no size",
			args:   "drain a/b --max-rate fast",
			code:   2,
			stderr: `--max-rate is "fast", want a size such as 500MB or 2GiB`,
		},
		{
			name:   "no requests",
			args:   "drain a/b --max-requests 0",
			code:   2,
			stderr: "--max-requests must be at least 1",
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			responses := map[string]string{"GET /events/e": tt.finalState, "GET /events": `{"events":[]}`,
				"GET /instances": `{"instances":[` + tt.fleet + `]}`}
			for _, command := range []string{"drain", "warm"} {
				responses["POST /instances/a/b/"+command] = started
				responses["DELETE /instances/a/b/"+command] = `{"status":"stopped"}`
			}
			url, requests := startFakeCoordinator(t, responses)
			code, stdout, stderr := kvctrld(append(strings.Fields(tt.args), "--addr", url)...)
			if code != tt.code || !strings.Contains(stdout, tt.stdout) || !strings.Contains(stderr, tt.stderr) ||
				!strings.Contains(requests(), tt.wantRequest) {
				t.Errorf("got exit code %d, stdout %q, stderr %q and requests\n%s\nwant %d, %q, %q and %q",
					code, stdout, stderr, requests(), tt.code, tt.stdout, tt.stderr, tt.wantRequest)
			}
		})
	}
}

// Progress is logged if stdout is not a terminal. The exit code tells a script that the server must not stop yet.
func TestDrain_ExitCodeReportsAnUnfinishedJob(t *testing.T) {
	defer func(original time.Duration) { progressLogInterval = original }(progressLogInterval)
	progressLogInterval = 0
	const running = `{"event_id":"1","kind":"drain","status":"running","copied_bytes":1048576,"left_bytes":3145728}`
	url := startScriptedCoordinator(t,
		map[string][]string{"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": {running}})
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	log, stderr := io.Pipe()
	code := make(chan int, 1)
	go func() {
		code <- runCommandLine(ctx, []string{"drain", "a", "--addr", url}, io.Discard, stderr)
		stderr.Close()
	}()
	output := ""
	for lines := bufio.NewScanner(log); lines.Scan(); {
		output += lines.Text() + "\n"
		if strings.HasPrefix(lines.Text(), "kvctrld: 1.0 MiB copied, 3.0 MiB left, ") {
			stop()
		}
	}
	if got := <-code; got != 130 || !strings.Contains(output, "the drain continues") {
		t.Errorf("interrupted: got exit code %d and %q, want 130 and a note that the drain continues", got, output)
	}

	url = startScriptedCoordinator(t,
		map[string][]string{"POST /instances/a/drain": {`{"event_id":"1"}`}, "GET /events/1": {running, ""}})
	checkExit(t, exitJobUnfinished, "kvctrld", "drain", "a", "--addr", url, "--timeout", "2s")
}
