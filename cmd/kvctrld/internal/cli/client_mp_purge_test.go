package cli

import (
	"cmp"
	"strings"
	"testing"
)

func TestPurge_PrintsVerdictAndExitCode(t *testing.T) {
	const (
		preview    = `{"keys":8,"bytes":2048,"pins":0,"storages":[{"name":"mp-1/fs","keys":8,"bytes":2048}]}`
		pinned     = `{"keys":8,"bytes":2048,"pins":2}`
		completed  = `{"purge_id":"p","status":"completed","deleted_keys":8,"deleted_bytes":2048,"verified":true}`
		unverified = `{"purge_id":"p","status":"completed","deleted_keys":8}`
	)
	for _, tt := range []struct {
		name        string
		args        []string
		preview     string // response to the preview; the constant above if empty
		final       string // report of the finished purge; completed if empty
		wantRequest string // substring of the requests
		started     bool   // the command must start a purge
		code        int
		output      string // substring of stdout and stderr
	}{
		{name: "tenant", args: []string{"--salt", "a"}, started: true, wantRequest: `{"cache_salt":"a"}`,
			output: "deleted 8 keys (2.0 KiB)\npurge of tenant \"a\" succeeded"},
		{name: "unsalted tenant in a model", args: []string{"--salt", "_default", "--model", "m"}, started: true,
			wantRequest: `{"cache_salt":"","model_name":"m"}`, output: "earlier backups are not changed"},
		{name: "no filter", code: 2, output: "--salt, --model or both"},
		{name: "empty salt", args: []string{"--salt", "", "--model", "m"}, code: 2, output: "--salt _default"},
		{name: "empty model", args: []string{"--salt", "a", "--model", ""}, code: 2, output: "--model is empty"},
		{name: "dry run", args: []string{"--model", "m", "--dry-run"}, output: "mp-1/fs"},
		{name: "pins", args: []string{"--model", "m"}, preview: pinned, code: 1, output: "2 pins, so nothing was"},
		{name: "pins with force", args: []string{"--model", "m", "--force"}, preview: pinned, started: true,
			wantRequest: `"force":true`},
		{name: "no match", args: []string{"--model", "m"}, preview: `{"keys":0}`, started: true, output: "spelling"},
		{name: "warning", args: []string{"--model", "m", "--require-verified=false"}, started: true,
			final:  `{"purge_id":"p","status":"completed","warnings":[{"reason":"r","detail":"d","advice":"a"}]}`,
			output: "warning: d\n  hint: a\npurge of model \"m\" succeeded with 1 warning, but is not verified"},
		{name: "verified", args: []string{"--model", "m"}, started: true,
			final:  `{"purge_id":"p","status":"completed","verified":true}`,
			output: "purge of model \"m\" succeeded, and is verified"},
		{name: "scope", args: []string{"--model", "m"}, started: true,
			final: `{"status":"completed","verified":true,"scope":"s"}`, output: "is verified\nverification covers s"},
		{name: "inspected", args: []string{"--model", "m"}, started: true, output: "net:1\nand 2 more",
			final: `{"status":"completed","verified":true,"inspected":[{"store_id":"net:1"}],"inspected_omitted":2}`},
		{name: "verified as required", args: []string{"--model", "m", "--require-verified"}, started: true,
			final: `{"purge_id":"p","status":"completed","verified":true}`, output: "is verified"},
		{name: "not verified", args: []string{"--model", "m"}, started: true, final: unverified,
			code: 1, output: "--require-verified=false"},
		{name: "not verified, in JSON", args: []string{"--model", "m", "--json"}, final: unverified,
			started: true, code: 1, output: `"deleted_keys"`},
		{name: "dry run cannot be verified", args: []string{"--model", "m", "--require-verified", "--dry-run"},
			code: 2, output: "verifies nothing"},
		{name: "unverified stores", args: []string{"--model", "m"}, started: true, code: 1,
			final:  `{"purge_id":"p","status":"completed","unverified":["mp-1/fs","mp-2/fs"]}`,
			output: "not inspected after the deletes: mp-1/fs, mp-2/fs\n  hint:"},
		{name: "failure before the verification", args: []string{"--model", "m"}, started: true, code: 1,
			final:  `{"status":"failed","phase":"delete","unverified":["mp-1/fs"]}`,
			output: "deleted 0 keys (0 B)\nengines keep"},
		{name: "stores with their own warnings", args: []string{"--model", "m"}, started: true, code: 1,
			final: `{"status":"completed","unverified":["a/fs","b/fs","c/fs"],"warnings":[` +
				`{"reason":"not_listed","subject":"a/fs","detail":"a","advice":"erase"},` +
				`{"reason":"not_listed","subject":"b/fs","detail":"b","advice":"scan"}]}`,
			output: "warning: a\n  hint: erase\nwarning: b\n  hint: scan\nnot inspected after the deletes: c/fs\n"},
		{name: "replica is down", args: []string{"--model", "m"}, started: true, code: 1,
			final: `{"purge_id":"p","status":"failed","error":"e","obstacles":[{"reason":"r","detail":"replica n2 ` +
				`is down","advice":"start it"},{"reason":"r","detail":"replica n3 is down","advice":"start it"}]}`,
			output: "obstacle: replica n2 is down\nobstacle: replica n3 is down\n  hint: start it\nengines keep"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			url, requests := startFakeCoordinator(t, map[string]string{
				"POST /cache/purge-preview": cmp.Or(tt.preview, preview),
				"POST /cache/purges":        `{"purge_id":"p","status":"pending"}`,
				"GET /cache/purges/p":       cmp.Or(tt.final, completed),
			})
			code, stdout, stderr := kvctrld(append([]string{"purge", "--addr", url}, tt.args...)...)
			started := strings.Contains(requests(), "event_id") // Only the request that starts a purge has one.
			if started != tt.started {
				t.Errorf("got started = %t with the requests\n%s\nwant %t", started, requests(), tt.started)
			}
			if code != tt.code || !strings.Contains(stdout+stderr, tt.output) ||
				!strings.Contains(requests(), tt.wantRequest) {
				t.Errorf("got exit code %d, stdout %q, stderr %q and requests\n%s\nwant %d, %q and %q",
					code, stdout, stderr, requests(), tt.code, tt.output, tt.wantRequest)
			}
		})
	}
}
