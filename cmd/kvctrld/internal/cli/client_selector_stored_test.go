package cli

import (
	"slices"
	"strings"
	"testing"
)

// variantModels has two revisions of a model that requests call "served", an adapter, and a second tenant.
const variantModels = `{"deployment_tags":["revision","kv_dtype"],"models":[
 {"model_name":"m","world_size":1,"tags":{"revision":"a"},"request_names":["served"]},
 {"model_name":"m","world_size":1,"tags":{"revision":"b"},"request_names":["served"]},
 {"model_name":"m","world_size":1,"tags":{"revision":"b","lora":"5b"},"request_names":["sql"]},
 {"model_name":"m","world_size":1,"tags":{"revision":"b"},"cache_salt":"bob","request_names":["served"]}]}`

// A pin or a move covers all revisions of a model, and so names none unless the user does. A delete or a prefetch needs
// one revision. Here that is b, under which the prompt is stored.
func TestChangesSelectTheModelThatHoldsThePrompt(t *testing.T) {
	// Parts of a request. Its fields are sorted, so the tags directly precede the token IDs.
	const untagged, revisionB = `"token_ids":[1]`, `"tags":{"revision":"b"},"token_ids":[1]`
	snapshot := "/" + strings.Repeat("x", 99) + "/models--m/snapshots/" + strings.Repeat("0e", 20) // stored as m
	for _, test := range []struct {
		route string
		flags []string
		want  string
	}{
		{route: "POST /cache/pins", want: untagged},
		{route: "POST /cache/pins", flags: []string{"--model", "served", "--ranks", "1"}, want: untagged},
		{route: "POST /cache/pins", flags: []string{"--tag", "revision=b"}, want: revisionB},
		{route: "POST /cache/pins", flags: []string{"--model", "sql"}, want: `"tags":{"lora":"5b"},"token_ids":[1]`},
		{route: "DELETE /cache/pins", want: untagged},
		{route: "POST /cache/moves", want: untagged},
		{route: "POST /cache/delete", flags: []string{"--model", "served"}, want: `"tags":{"revision":"b"}`},
		{route: "POST /cache/delete", flags: []string{"--model", snapshot}, want: `"tags":{"revision":"b"}`},
		{route: "POST /cache/prefetches", want: revisionB},
		{
			route: "POST /cache/delete",
			flags: []string{"--model", "m", "--ranks", "1"},
			want:  `"tags":{"revision":"b"}`,
		},
		{route: "POST /cache/prefetches", flags: []string{"--model", "served", "--ranks", "1"}, want: revisionB},
		{
			route: "POST /cache/prefetches",
			flags: []string{"--model", "sql", "--ranks", "1"},
			want:  `"tags":{"lora":"5b","revision":"b"}`,
		},
		{route: "POST /cache/prefetches", flags: []string{"--model", "m", "--ranks", "2"}, want: untagged},
	} {
		url, requests := startFakeCoordinator(t, map[string]string{
			"GET /directory/models":    variantModels,
			"POST /directory/diagnose": `{"holders":[{"model_name":"m","world_size":1,"tags":{"revision":"b"}}]}`,
			"GET /status":              `{"registry":{"seconds_since_heartbeat":{"a":1,"b":1}}}`,
			test.route:                 `{"requested":1,"chunks":1,"status":"submitted"}`,
		})
		args := slices.Concat(promptCommands[test.route], test.flags, []string{"--tokens", "1", "--addr", url})
		_, _, stderr := kvctrld(args...)
		_, request, _ := strings.Cut(requests(), test.route)
		request, _, _ = strings.Cut(request, "\n")
		isDefaultTenantOfM := strings.Contains(request, `"model_name":"m"`) &&
			strings.Contains(request, `"cache_salt":""`)
		hasUnwantedTags := test.want == untagged && strings.Contains(request, `"tags"`)
		if !isDefaultTenantOfM || !strings.Contains(request, test.want) || hasUnwantedTags {
			t.Errorf("%q: got request %q (%s), want the default tenant of model m with %s",
				args, request, stderr, test.want)
		}
	}
}

func TestLookupAndDiagnoseListEnginesWithoutMPServers(t *testing.T) {
	const engines = `{"engines":[{"address":"10.0.0.5:8000","rank":1,"model_name":"m","tokens":48,"gpu":32}]}`
	url, _ := startFakeCoordinator(t, map[string]string{
		"GET /directory/models": `{"models":[],"engine_models":["","m"]}`,
		"POST /directory/match": engines, "POST /directory/diagnose": engines,
	})
	for _, command := range []string{"lookup", "diagnose"} {
		code, stdout, stderr := kvctrld(command, "--tokens", "0..63", "--salt", "", "--addr", url)
		got := strings.Join(strings.Fields(stdout), " ")
		if code != 0 || strings.Count(got, "10.0.0.5:8000 1 48 32") != 1 {
			t.Errorf("%s: got exit code %d, %q and %q; want one row for the engine", command, code, stdout, stderr)
		}
	}
}

func TestPin_ServedNameOfSeveralModelsSelectsTheOneWithThePrompt(t *testing.T) {
	const (
		v1 = `{"model_name":"v1","world_size":1,"request_names":["m"]}`
		v2 = `{"model_name":"v2","world_size":1,"request_names":["m"]}`
	)
	for holders, want := range map[string]string{
		v2:            "1 of them are stored", // Only v2 has the prompt, so it is pinned.
		v1 + "," + v2: "select one",           // Both have it, so the command fails.
	} {
		url, requests := startFakeCoordinator(t, map[string]string{
			"GET /directory/models":    `{"models":[` + v1 + "," + v2 + `]}`,
			"POST /directory/diagnose": `{"holders":[` + holders + `]}`,
			"POST /cache/pins":         `{"requested":2,"stored":1}`,
		})
		code, stdout, stderr := kvctrld("pin", "--tokens", "1", "--model", "m", "--addr", url)
		hasPinnedV2 := strings.Contains(requests(), `"model_name":"v2"`)
		if !strings.Contains(stdout+stderr, want) || (code == 0) != hasPinnedV2 {
			t.Errorf("holders %s: got exit code %d, %q and %q; want %q", holders, code, stdout, stderr, want)
		}
	}
}

func TestPins_NameAWorldSizeOnlyIfTheUserDoes(t *testing.T) {
	const two, four = `{"model_name":"m","world_size":2}`, `{"model_name":"m","world_size":4}`
	const anySize, sizeTwo = `"token_ids":[1]}`, `"token_ids":[1],"world_size":2}`
	for name, tt := range map[string]struct{ stored, flags, want string }{
		"one stored size":  {stored: two, want: anySize},
		"two stored sizes": {stored: two + "," + four, want: anySize},
		"nothing stored":   {flags: "--model m", want: anySize},
		"explicit size":    {stored: two + "," + four, flags: "--ranks 2", want: sizeTwo},
	} {
		for command, route := range map[string]string{"pin": "POST /cache/pins", "unpin": "DELETE /cache/pins"} {
			t.Run(command+"/"+name, func(t *testing.T) {
				url, requests := startFakeCoordinator(t, map[string]string{
					"GET /directory/models": `{"models":[` + tt.stored + `]}`,
					route:                   `{"requested":1,"stored":1}`,
				})
				code, _, stderr := kvctrld(strings.Fields(command + " --tokens 1 --addr " + url + " " + tt.flags)...)
				if _, request, _ := strings.Cut(requests(), route); code != 0 || !strings.Contains(request, tt.want) {
					t.Errorf("got exit code %d (%s) and the request %q, want 0 and %s", code, stderr, request, tt.want)
				}
			})
		}
	}
}
