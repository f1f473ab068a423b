package httpapi

import (
	"context"
	"testing"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/registry"
)

func TestDestructiveRoutes_RejectInputThatTheyWouldIgnore(t *testing.T) {
	const (
		clear = `{"instance_id":"a","location":"LocalCPUBackend"`
		move  = `{"old_position":["a","LocalCPUBackend"],"new_position":["b","LocalCPUBackend"],"tokens":[1]`
	)
	r := newRig(t, func(o *Options) {
		o.Forget = func(context.Context, string, *int64) ([]int64, error) { return nil, nil }
	})
	r.register("a", 0)
	executed := 0
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		executed++
		return registry.Event{}, &executor.UnknownInstanceError{Instance: c.Source.Instance}
	}
	for _, tt := range []struct{ name, target, body, want string }{
		{"unknown parameter", "/clear?dry_run=true", clear + `}`, `["query","dry_run"]`},
		{"conflicting parameters", "/clear?wait=true&wait=false", clear + `}`, "more than once"},
		{"semicolon in the query", "/clear?timeout=1;dry_run=true", clear + `}`, "semicolon"},
		{"clear with tokens", "/clear", clear + `,"tokens":[1,2]}`, `["body","tokens"]`},
		{"clear with dryRun", "/clear", clear + `,"dryRun":true}`, `["body","dryRun"]`},
		{"conflicting fields", "/clear", clear + `,"instance\u005fid":"b"}`, "more than once"},
		{"field in the query", "/move?should_copy=true", move + `}`, "belongs in the JSON body"},
		{"misspelled should_copy", "/move", move + `,"should_cpoy":true}`, "should_cpoy"},
		{"move with keep_source", "/move", move + `,"keep_source":true}`, "keep_source"},
		{"misspelled worker_id", "/admin/forget", `{"instance_id":"a","wroker_id":1}`, `did you mean \"worker_id\"?`},
		{"forget with ranks", "/admin/forget", `{"instance_id":"a","ranks":[1]}`, "ranks"},
		{"leave with dry_run", "/admin/leave?dry_run=1", `{"node_id":"n2"}`, "dry_run"},
		{"restore with two cluster IDs", "/admin/restore?replace=a&replace=b", `{}`, "more than once"},
	} {
		t.Run("rejects/"+tt.name, func(t *testing.T) { wantResponse(t, r.post(tt.target, tt.body), 422, tt.want) })
	}
	wantEqual(t, "executed commands", executed, 0)

	for _, tt := range []struct{ name, target, body string }{
		{"repeated equal values", "/clear?timeout=5&timeout=5", clear + `,"instance_id":"a"}`},
		{"harmless extra fields", "/clear",
			clear + `,"tokens":null,"comment":"x","request_id":"r","client_id":"c","extra":{"dry_run":1}}`},
		{"alias of should_copy", "/move", move + `,"copy":true}`},
		{"pin is not destructive", "/pin?dry_run=true", clear + `,"tokens":[1],"tier":"l1"}`},
	} {
		t.Run("accepts/"+tt.name, func(t *testing.T) {
			before := executed
			if w := r.post(tt.target, tt.body); executed == before {
				t.Errorf("got %d %s, want the command to be executed", w.Code, w.Body)
			}
		})
	}
}
