package api

import (
	"strings"
	"testing"
)

func TestDestructiveRoutes_RejectInputThatTheyWouldIgnore(t *testing.T) {
	const (
		prompt = `{"model_name":"m","world_size":2,"token_ids":[0,1,2,3]`
		remove = prompt + `,"instance_id":"a"`
		move   = prompt + `,"source_instance_id":"a","target_instance_id":"b"`
	)
	withMoveFixture(t, func(m *moveFixture) {
		for i, tt := range []struct{ request, body, want string }{
			{"POST /cache/purges?dry_run=true&cache_salt=a", `{"model_name":"m"}`, "belongs in the JSON body"},
			{"POST /cache/purges", `{"cache_salt":"a","cache_salt":"b"}`, "more than once"},
			{"POST /cache/purge-preview?cache_salt=a", `{"model_name":"m"}`, "cache_salt"},
			{"POST /cache/delete?tier=l1", remove + `}`, "belongs in the JSON body"},
			{"POST /cache/delete", remove + `,"teir":"l1"}`, `["body","teir"]`},
			{"POST /cache/delete", remove + `,"level":"l1"}`, "tier, force"},
			{"POST /cache/delete", remove + `,"salt":"t"}`, `["body","salt"]`},
			{"POST /cache/delete", remove + `,"tags":{"lora":"a","lora":"b"}}`, `["body","tags","lora"]`},
			{"POST /cache/moves", move + `,"keep_source":true,"keep_source":false}`, "more than once"},
			{"DELETE /cache/pins", prompt + `,"pinId":"p"}`, "pinId"},
			{"DELETE /cache/pins/p?salt=t", ``, `["query","salt"]`},
			{"DELETE /cache/pins/p?cache_salt=a&cache_salt=b", ``, "more than once"},
			{"DELETE /cache/pins/p", `{"cache_salt":"t"}`, `["body","cache_salt"]`},
			{"PUT /quota/t?dry_run=1", `{"limit_gb":0}`, "dry_run"},
			{"PUT /quota/t", `{"limit_gb":0,"model_name":"m"}`, "model_name"},
			{"PUT /quota/config", `{"default_limit":1}`, "default_limit"},
			{"DELETE /quota/t?teir=l1", ``, `did you mean \"tier\"?`},
			{"POST /instances/a/drain?min_saved=1", ``, "belongs in the JSON body"},
			{"POST /admin/forget", `{"instance_id":"a","dry_run":true}`, "dry_run"},
			{"POST /admin/chunk-size?dry_run=true", `{"chunk_size":8}`, "dry_run"},
			{"POST /cache/pins?ttl_seconds=60", prompt + `}`, "in the JSON body"},
			{"POST /cache/pins", prompt + `,"dry_run":true}`, "no dry run"},
			{"DELETE /cache/pins?ttl_seconds=60", prompt + `}`, "ttl_seconds"},
			{"POST /cache/prefetches", remove + `,"ttl_seconds":60}`, "takes no TTL"},
			{"PUT /quota/t", `{"limit_gb":1,"ttl":60}`, "takes no TTL"},
			{"DELETE /instances/a?dry_run=true", ``, "no dry run"},
			{"DELETE /instances/a", `{"dry_run":true}`, "no dry run"},
			{"GET /loglevel?level=debug&ttl=60", ``, "takes no TTL"},
		} {
			method, target, _ := strings.Cut(tt.request, " ")
			w := m.all[i%len(m.all)].send(m.t, method, target, tt.body)
			if w.Code != 422 || !strings.Contains(w.Body.String(), tt.want) {
				m.t.Errorf("%s %s: got %d %s, want 422 and %s", tt.request, tt.body, w.Code, w.Body, tt.want)
			}
		}
		want(m.t, m.all[1].send(m.t, "PUT", "/quota/t", `{"limit_gb":1,"tier":"l2","comment":"trial"}`), 200, "")
		want(m.t, m.all[1].send(m.t, "DELETE", "/quota/t?tier=l2&timeout=5", `{}`), 200, "")
	})
}

// TestCommands_RejectScopesInOtherSpellings tests that the error has the spelling that each route takes.
func TestCommands_RejectScopesInOtherSpellings(t *testing.T) {
	const (
		tenant, tags, adapter = "field cache_salt", "object tags", "entry lora in tags"
		unsupported           = "cannot select by"
	)
	withMoveFixture(t, func(m *moveFixture) {
		for request, wants := range map[string][3]string{
			"POST /cache/pins":          {tenant, tags, adapter},
			"DELETE /cache/pins":        {tenant, tags, adapter},
			"POST /cache/prefetches":    {tenant, tags, adapter},
			"POST /cache/delete":        {tenant, tags, adapter},
			"POST /cache/moves":         {tenant, tags, adapter},
			"POST /cache/purges":        {tenant, unsupported, unsupported},
			"POST /cache/purge-preview": {tenant, unsupported, unsupported},
			"DELETE /cache/pins/p":      {"in the query, as cache_salt", unsupported, unsupported},
			"PUT /quota/t":              {"in the path", unsupported, unsupported},
			"PUT /quota/config":         {unsupported, unsupported, unsupported},
			"POST /instances/a/drain":   {unsupported, unsupported, unsupported},
			"POST /instances/a/warm":    {unsupported, unsupported, unsupported},
		} {
			method, path, _ := strings.Cut(request, " ")
			for i, name := range []string{"tenant", "lmcache.tag.app", "lora_name"} {
				bodies := map[string]string{path: `{"` + name + `":"x"}`, path + "?" + name + "=x": `{}`}
				for target, body := range bodies {
					w := m.all[i%len(m.all)].send(m.t, method, target, body)
					if w.Code != 422 || !strings.Contains(w.Body.String(), wants[i]) {
						m.t.Errorf("%s %s %s: got %d %s, want 422 and %q",
							method, target, body, w.Code, w.Body, wants[i])
					}
				}
			}
		}
		want(m.t, m.all[1].send(m.t, "PUT", "/instances/a/heartbeat?tenant=x", `{"tags":{"zone":"a"}}`), 200, "")
	})
}
