package httpapi

import (
	"context"
	"testing"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/access"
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
		{"unpin with a restriction", "/unpin?older_than=1h", clear + `,"tokens":[1]}`, "older_than"},
		{"pin with a lookalike of a TTL", "/pin?expires_in=60", clear + `,"tokens":[1]}`, "in the JSON body"},
		{"semicolon before a dry run", "/pin?x=1;dry_run=true", clear + `,"tokens":[1]}`, `["query","dry_run"]`},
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
		{"pin is not destructive", "/pin?tier=l1", clear + `,"tokens":[1],"tier":"l1"}`},
		{"neither a dry run nor a TTL", "/compress?dry_run=false",
			clear + `,"method":"cachegen","dry_run":false,"ttl":null,"ttl_seconds":0}`},
	} {
		t.Run("accepts/"+tt.name, func(t *testing.T) {
			before := executed
			if w := r.post(tt.target, tt.body); executed == before {
				t.Errorf("got %d %s, want the command to be executed", w.Code, w.Body)
			}
		})
	}
}

func TestWrites_RejectDryRunsAndTTLs(t *testing.T) {
	const prompt = `"instance_id":"a","location":"local_cpu","tokens":[1]`
	bodies := map[string]string{
		"/clear": `"instance_id":"a","location":"local_cpu"`, "/pin": prompt, "/unpin": prompt,
		"/compress": prompt + `,"method":"cachegen"`, "/decompress": prompt + `,"method":"cachegen"`,
		"/move":         `"old_position":["a","local_cpu"],"new_position":["b","local_cpu"],"tokens":[1]`,
		"/admin/forget": `"instance_id":"a"`, "/admin/leave": `"node_id":"n2"`, "/admin/transfer": `"node_id":"n2"`,
		"/admin/join": `"node_id":"n2","peer_addr":"n2:9400","url":"http://n2:9000"`, "/admin/snapshot": `"x":1`,
	}
	r := newRig(t, func(o *Options) {
		o.Forget = func(context.Context, string, *int64) ([]int64, error) { return nil, nil }
	})
	r.state.Registry().RaiseLevel(registry.NewestLevel)
	for _, rt := range r.s.Routes {
		if rt.Method == "GET" || rt.Role == access.Read {
			continue
		}
		body, ok := bodies[rt.Path]
		if !ok && !rt.File {
			t.Errorf("the test has no body for %s", rt.Path)
		}
		for _, name := range []string{"dry_run", "dryRun", "dry-run", "ttl", "ttl_seconds", "TTL"} {
			wantResponse(t, r.post(rt.Path+"?"+name+"=1", "{"+body+"}"), 422, `["query","`+name+`"]`)
			if !rt.File && (rt.Path != "/pin" || name != "ttl_seconds") {
				wantResponse(t, r.post(rt.Path, "{"+body+`,"`+name+`":1}`), 422, `["body","`+name+`"]`)
			}
		}
	}
	wantResponse(t, r.post("/lookup?dry_run=true", `{"tokens":[1],"ttl_seconds":60}`), 200, "layout_info")
}
