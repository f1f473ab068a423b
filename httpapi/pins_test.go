package httpapi

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

func TestPins(t *testing.T) {
	r := newRig(t, func(o *Options) {
		o.Pins = func(_ context.Context, instance string, deadline time.Duration) ([]executor.Pin, error) {
			if instance != "a" {
				return nil, &executor.PlanError{Code: instance, Detail: "after " + deadline.String()}
			}
			return []executor.Pin{
				{Location: "cpu", EventID: "p", Tokens: 512, Ranks: []int64{0, 1}, Created: 1798000000_250000},
				{Location: "cpu", EventID: "q", Tokens: 256, Ranks: []int64{1}, Expires: true,
					Remaining: time.Second / 2},
			}, nil
		}
	})
	const (
		p = `{"event_id":"p","location":"cpu","num_tokens":512,"expires_in_seconds":null,"worker_ids":[0,1],` +
			`"created_at":1798000000.25}`
		q = `{"event_id":"q","location":"cpu","num_tokens":256,"expires_in_seconds":0.5,"worker_ids":[1]}`
	)
	for _, tt := range []struct {
		query  string
		status int
		want   string
	}{
		{"instance_id=a", 200, `{"instance_id":"a","total":2,"pins":[` + p + `,` + q + `]}`},
		{"instance_id=a&limit=1", 200, `"total":2,"pins":[` + p + `]`},
		{"instance_id=a&offset=1", 200, `"total":2,"pins":[` + q + `]`},
		{"instance_id=a&offset=5", 200, `"total":2,"pins":[]`},
		{"instance_id=a&limit=10001", 422, "limit"},
		{"", 422, `["query","instance_id"]`},
		{"instance_id=plugin_required", 409, "plugin_required"},
		{"instance_id=timeout&timeout=2s", 504, `"after 2s"`},
	} {
		wantResponse(t, r.get("/pins?"+tt.query), tt.status, tt.want)
	}
}

func TestPin_CountsTheWholeChunksThatItLacks(t *testing.T) {
	r := newRig(t)
	r.register("usual", 0)
	r.register("large", 0)
	r.s.opts.Reports.Receive(registry.WorkerRef{Instance: "large"}, pluginwire.Report{ChunkSize: 512})
	for _, tt := range []struct {
		instance                string
		length, pinned, missing int
	}{
		{"usual", 1024, 1024, 0}, {"usual", 1279, 1024, 0}, {"usual", 1280, 1024, 1}, {"usual", 4096, 512, 14},
		{"large", 1535, 1024, 0}, {"large", 1536, 1024, 1},
	} {
		r.exec.do = func(context.Context, executor.Command) (registry.Event, error) {
			return registry.Event{State: registry.EventDone, NumTokens: int64(tt.pinned)}, nil
		}
		var got outcome
		mustDecode(t, r.post("/pin", fmt.Sprintf(`{"instance_id":%q,"location":"cpu","tokens":[%s1]}`,
			tt.instance, strings.Repeat("1,", tt.length-1))), 200, &got)
		wantEqual(t, fmt.Sprintf("%+v", tt), got.Missing, int64(tt.missing))
	}
}

func TestUnpin_SelectsAPromptOrAllPins(t *testing.T) {
	r := newRig(t)
	var got []executor.Command
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		got = append(got, c)
		return registry.Event{}, nil
	}
	unpin := func(fields string, status int, want string) {
		t.Helper()
		wantResponse(t, r.post("/unpin", `{"instance_id":"a",`+fields+`}`), status, want)
	}
	unpin(`"location":"local_cpu"`, 422, `["body","tokens"]`)
	unpin(`"location":"local_cpu","all":false`, 422, `["body","tokens"]`)
	unpin(`"tokens":[1]`, 422, `["body","location"]`)
	for _, selector := range []string{
		`"tokens":[]`, `"tokens":[1]`, `"cache_salt":"t"`, `"tags":{"lora":"a"}`, `"lora_name":"a","lora_path":"/a"`,
	} {
		unpin(`"all":true,`+selector, 422, "cannot be combined")
	}
	unpin(`"pin_id":"0a"`, 422, `["body","location"]`)
	unpin(`"pin_id":"0a","all":true`, 422, "cannot be combined")
	unpin(`"pin_id":"0a","location":"local_cpu","cache_salt":"t"`, 422, "cannot be combined")
	unpin(`"pin_id":"","location":"local_cpu"`, 422, `["body","pin_id"]`)
	wantEqual(t, "refused commands that were executed", len(got), 0)

	unpin(`"all":true`, 200, "")
	unpin(`"all":true,"location":"local_disk"`, 200, "")
	for i, location := range []string{"", "LocalDiskBackend"} {
		if c := got[i]; !c.All || c.Tokens != nil || c.Source.Location != location {
			t.Errorf("got %+v, want an unpin of all pins in %q", c, location)
		}
	}
}
