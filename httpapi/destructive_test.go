package httpapi

import (
	"context"
	"strings"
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
	for _, tt := range []struct{ target, body, want string }{
		{"/clear?dry_run=true", clear + `}`, `["query","dry_run"]`},
		{"/clear?wait=true&wait=false", clear + `}`, "more than once"},
		{"/clear?timeout=1;dry_run=true", clear + `}`, "semicolon"},
		{"/clear", clear + `,"tokens":[1,2]}`, `["body","tokens"]`},
		{"/clear", clear + `,"dryRun":true}`, `["body","dryRun"]`},
		{"/clear", clear + `,"instance\u005fid":"b"}`, "more than once"},
		{"/move?should_copy=true", move + `}`, "belongs in the JSON body"},
		{"/move", move + `,"should_cpoy":true}`, "should_cpoy"},
		{"/move", move + `,"keep_source":true}`, "keep_source"},
		{"/admin/forget", `{"instance_id":"a","wroker_id":1}`, `did you mean \"worker_id\"?`},
		{"/admin/forget", `{"instance_id":"a","ranks":[1]}`, "ranks"},
		{"/admin/leave?dry_run=1", `{"node_id":"n2"}`, "dry_run"},
		{"/admin/restore?replace=a&replace=b", `{}`, "more than once"},
	} {
		if w := r.post(tt.target, tt.body); w.Code != 422 || !strings.Contains(w.Body.String(), tt.want) {
			t.Errorf("%s %s: got %d %s, want 422 and %s", tt.target, tt.body, w.Code, w.Body, tt.want)
		}
	}
	if executed > 0 {
		t.Fatalf("%d rejected commands were executed", executed)
	}

	for _, tt := range []struct{ target, body string }{
		{"/clear?timeout=5&timeout=5", clear + `,"instance_id":"a"}`},
		{"/clear", clear + `,"tokens":null,"comment":"x","request_id":"r","client_id":"c","extra":{"dry_run":1}}`},
		{"/move", move + `,"copy":true}`},
		{"/pin?dry_run=true", clear + `,"tokens":[1],"tier":"l1"}`},
	} {
		before := executed
		if w := r.post(tt.target, tt.body); executed == before {
			t.Errorf("%s %s: got %d %s, want the command to be executed", tt.target, tt.body, w.Code, w.Body)
		}
	}
}
