package httpapi

import (
	"context"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/executor/lifecycle"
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
		{"clear with dryRun", "/clear", clear + `,"dryRun":true}`, `["body","dryRun"]`},
		{"conflicting fields", "/clear", clear + `,"instance\u005fid":"b"}`, "more than once"},
		{"field in the query", "/move?should_copy=true", move + `}`, "belongs in the JSON body"},
		{"misspelled should_copy", "/move", move + `,"should_cpoy":true}`, "should_cpoy"},
		{"move with keep_source", "/move", move + `,"keep_source":true}`, "keep_source"},
		{"misspelled worker_id", "/admin/forget", `{"instance_id":"a","wroker_id":1}`, `did you mean \"worker_id\"?`},
		{"forget with ranks", "/admin/forget", `{"instance_id":"a","ranks":[1]}`, "ranks"},
		{"unpin with a restriction", "/unpin?older_than=1h", clear + `,"tokens":[1]}`, "older_than"},
		{"unpin of all with an unknown field", "/unpin", `{"instance_id":"a","all":true,"prompt":[1]}`, "prompt"},
		{"unpin of all with null tokens", "/unpin", `{"instance_id":"a","all":true,"tokens":null}`, "tokens"},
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
		{"harmless extra fields", "/move",
			move + `,"comment":"x","request_id":"r","client_id":"c","extra":{"dry_run":1}}`},
		{"unpin with the body of a pin", "/unpin", clear + `,"tokens":[1],"ttl_seconds":null}`},
		{"alias of should_copy", "/move", move + `,"copy":true}`},
		{"pin is not destructive", "/pin?tier=l1", clear + `,"tokens":[1],"tier":"l1"}`},
		{"no scope in another spelling", "/pin?tenant=&trace=1", clear + `,"tokens":[1],"model":"m","tenant":null,` +
			`"lora":"","kv_transfer_params":{"do_remote_decode":true},"metadata":{"tenant":"a"}}`},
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

const promptTarget = `"instance_id":"a","location":"local_cpu","tokens":[1]`

// writeBodies has the fields of a valid request for each route that changes something.
var writeBodies = map[string]string{
	"/clear":          `"instance_id":"a","location":"local_cpu"`,
	"/pin":            promptTarget,
	"/unpin":          promptTarget,
	"/compress":       promptTarget + `,"method":"cachegen"`,
	"/decompress":     promptTarget + `,"method":"cachegen"`,
	"/move":           `"old_position":["a","local_cpu"],"new_position":["b","local_cpu"],"tokens":[1]`,
	"/admin/forget":   `"instance_id":"a"`,
	"/admin/leave":    `"node_id":"n2"`,
	"/admin/transfer": `"node_id":"n2"`,
	"/admin/join":     `"node_id":"n2","peer_addr":"n2:9400","url":"http://n2:9000"`,
	"/admin/snapshot": `"x":1`,
}

func TestWrites_RejectDryRunsAndTTLs(t *testing.T) {
	r := newRig(t, func(o *Options) {
		o.Forget = func(context.Context, string, *int64) ([]int64, error) { return nil, nil }
	})
	for _, rt := range r.s.Routes {
		if rt.Method == "GET" || rt.Role == access.Read {
			continue
		}
		body, ok := writeBodies[rt.Path]
		if !ok && !rt.File {
			t.Errorf("the test has no body for %s", rt.Path)
		}
		for _, name := range []string{"dry_run", "dryRun", "dry-run", "ttl", "ttl_seconds", "TTL"} {
			wantResponse(t, r.post(rt.Path+"?"+name+"=1", "{"+body+"}"), 422, `["query","`+name+`"]`)
			isSupported := rt.Path == "/pin" && name == "ttl_seconds"
			if !rt.File && !isSupported {
				wantResponse(t, r.post(rt.Path, "{"+body+`,"`+name+`":1}`), 422, `["body","`+name+`"]`)
			}
		}
	}
	wantResponse(t, r.post("/lookup?dry_run=true", `{"tokens":[1],"ttl_seconds":60}`), 200, "layout_info")
}

// TestWrites_RejectScopesInOtherSpellings tests that no route that changes anything ignores a scope, and that the error
// has the spelling that the route takes.
func TestWrites_RejectScopesInOtherSpellings(t *testing.T) {
	mistakes := []struct {
		spelling string   // the right spelling, as the error gives it
		queries  []string // wrong spellings in the query
		fields   []string // wrong spellings in the body
	}{
		{
			spelling: "field cache_salt",
			queries:  []string{"cache_salt=a", "tenant=a", "x=1;salt=a", "tenant=&tenant=a"},
			fields: []string{
				`"tenant":"a"`, `"tenant_id":7`, `"cacheSalt":"a"`, `"scope":"a"`, `"extra_body":{"cache_salt":"a"}`,
			},
		},
		{
			spelling: "object tags",
			queries: []string{
				"tag=app%3Dchat", "tags[app]=chat", "lmcache.tag.app=chat",
				`kv_transfer_params={"lmcache.tag.app":"chat"}`,
			},
			fields: []string{
				`"tag":"app=chat"`, `"lmcache.tag.app":"chat"`, `"tags":{"lmcache.tag.app":"chat"}`,
				`"kv_transfer_params":{"x":1,"lmcache.tag.app":"chat"}`,
				`"extra_body":{"kv_transfer_params":{"lmcache.tag.user":1}}`,
			},
		},
		{
			spelling: "lora_name and lora_path",
			queries:  []string{"lora_name=sql", "lora=sql"},
			fields:   []string{`"lora":"sql=/a"`, `"lora_request":{"lora_name":"sql"}`, `"adapter":"sql"`},
		},
	}
	r := newRig(t, func(o *Options) {
		o.Forget = func(context.Context, string, *int64) ([]int64, error) { return nil, nil }
	})
	r.exec.do = func(_ context.Context, c executor.Command) (registry.Event, error) {
		t.Errorf("%s was executed", c.Kind)
		return registry.Event{}, lifecycle.ErrBusy
	}
	for _, rt := range r.s.Routes {
		if rt.Method == "GET" || rt.Role == access.Read {
			continue
		}
		takesPrompt := slices.Contains(rt.Body.Names(), "tokens")
		for _, mistake := range mistakes {
			hint := "cannot select by"
			if takesPrompt {
				hint = mistake.spelling
			}
			for _, query := range mistake.queries {
				wantResponse(t, r.post(rt.Path+"?"+query, "{"+writeBodies[rt.Path]+"}"), 422, hint)
			}
			if rt.File { // The body is not JSON.
				continue
			}
			for _, field := range mistake.fields {
				wantResponse(t, r.post(rt.Path, "{"+writeBodies[rt.Path]+","+field+"}"), 422, hint)
			}
		}
	}
	wantResponse(t, r.post("/pin", `{"tenant":tru}`), 422, "json_invalid")
	wantResponse(t, r.post("/lookup?tenant=a", `{"tokens":[1],"tenant":"a"}`), 200, "layout_info")
}
