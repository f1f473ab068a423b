package httpapi

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/registry"
)

func TestCommand_ReplayIsMarkedInTheBody(t *testing.T) {
	event := registry.Event{ID: "e", Warnings: []string{"earlier"}}
	replay := replica.ReplayWarning("e")
	for _, tt := range []struct {
		name, query  string
		err          error
		wantWarnings []string // nil if the response is not a replay
	}{
		{name: "success", wantWarnings: []string{replay, "earlier"}},
		{name: "without waiting", query: "?wait=false", wantWarnings: []string{replay}},
		{name: "failure", err: &executor.CommandError{Event: event, Cause: executor.CauseWorkerError},
			wantWarnings: []string{replay, "earlier"}},
		{name: "ID of another command", err: &lifecycle.ConflictError{Event: event}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := newRig(t)
			r.state.Registry().CreateEvent(registry.EventCreate{ID: "e", Kind: registry.CommandClear})
			r.exec.do = func(context.Context, executor.Command) (registry.Event, error) { return event, tt.err }
			w := r.post("/clear"+tt.query, `{"instance_id":"a","location":"l","event_id":"e"}`)
			var got struct {
				Replayed bool
				Warnings []string
			}
			if err := json.Unmarshal(w.Body.Bytes(), &got); err != nil {
				t.Fatal(err)
			}
			wantReplayed := tt.wantWarnings != nil
			if got.Replayed != wantReplayed || !slices.Equal(got.Warnings, tt.wantWarnings) {
				t.Errorf("got %s, want replayed %t and the warnings %q", w.Body, wantReplayed, tt.wantWarnings)
			}
			if hasHeader := w.Header().Get(replica.HeaderReplayed) != ""; hasHeader != wantReplayed {
				t.Errorf("has the replay header: got %t, want %t", hasHeader, wantReplayed)
			}
		})
	}
}

func TestCommand_LeaderLogsOneLineWithoutTokens(t *testing.T) {
	const pin = `{"instance_id":"a","location":"l","event_id":"e","tokens":[987654321]}`
	for _, tt := range []struct {
		name, path, body string
		err              error
		want             string
	}{
		{"success", "/pin", pin, nil, `command succeeded: command="pin on instance \"a\"" event_id=e`},
		{"without waiting", "/pin?wait=false", pin, nil, "command started"},
		{"refusal", "/pin", pin, &executor.UnknownInstanceError{Instance: "a"}, "code=unknown_instance"},
		{"transfer", "/admin/transfer", `{"node_id":"n2"}`, nil, `transfer of leadership to node \"n2\"`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var log strings.Builder
			r := newRig(t, func(o *Options) { o.Logger = hclog.New(&hclog.LoggerOptions{Output: &log}) })
			r.exec.do = func(context.Context, executor.Command) (registry.Event, error) {
				return registry.Event{ID: "e"}, tt.err
			}
			r.post(tt.path, tt.body)
			got := log.String()
			if strings.Count(got, "\n") != 1 || !strings.Contains(got, tt.want) || strings.Contains(got, "987654321") {
				t.Errorf("got the log %q, want one line with %q and no tokens", got, tt.want)
			}
		})
	}
}

// A stream of pins fills neither the log nor the place of other commands in it.
func TestCommand_StreamIsLoggedInPart(t *testing.T) {
	var log strings.Builder
	r := newRig(t, func(o *Options) { o.Logger = hclog.New(&hclog.LoggerOptions{Output: &log}) })
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		if c.Source.Instance == "gone" {
			return registry.Event{}, &executor.UnknownInstanceError{Instance: "gone"}
		}
		return registry.Event{ID: c.EventID}, nil
	}
	for range 150 {
		r.post("/pin", `{"instance_id":"a","location":"l","tokens":[1]}`)
		r.post("/pin", `{"instance_id":"gone","location":"l","tokens":[1]}`)
		r.post("/clear", `{"instance_id":"a","location":"l"}`)
	}
	for text, want := range map[string]int{
		`succeeded: command="pin`: 100, `failed: command="pin`: 100, `succeeded: command="clear`: 150,
	} {
		if got := strings.Count(log.String(), text); got != want {
			t.Errorf("got %d lines with %s, want %d", got, text, want)
		}
	}
}
