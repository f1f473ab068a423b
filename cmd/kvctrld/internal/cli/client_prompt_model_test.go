package cli

import (
	"strings"
	"testing"
)

// TestSavedRequest_AdapterIsNeverTakenForItsBaseModel tests that no command destroys chunks on an engine unless it
// knows whether the request's model is an adapter.
func TestSavedRequest_AdapterIsNeverTakenForItsBaseModel(t *testing.T) {
	vllm := startFakeReplica(t, 200, map[string]string{"/v1/models": `{"data":[` +
		`{"id":"llama","root":"/models/llama","parent":null},{"id":"sql","root":"/adapters/sql","parent":"llama"}]}`})
	urls := strings.NewReplacer("VLLM", vllm.URL, "DOWN", closedPortURL(t))
	const done = `{"event_id":"E","num_tokens":1}`
	for _, command := range []string{"clear a", "delete a", "compress a", "unpin a", "move a b"} {
		for args, wantError := range map[string]string{
			`--tokens {"prompt":[1],"model":"sql"}`:                          "add --lora sql=PATH if it is one",
			`--tokens {"prompt":[1],"model":"sql"} --model llama`:            "remove the flag or the field",
			`--text {"prompt":[1],"model":"sql"} --tokenize-url VLLM`:        "add --lora sql=/adapters/sql",
			`--text {"prompt":[1],"model":"other"} --tokenize-url VLLM`:      "--model other",
			`--text {"prompt":[1],"model":"llama"} --tokenize-url DOWN`:      "--model llama",
			`--text {"prompt":[1],"model":"llama"} --tokenize-url VLLM/v1`:   "",
			`--tokens {"prompt":[1],"model":"llama"} --model llama`:          "",
			`--tokens {"prompt":[1],"model":"sql"} --lora sql=/adapters/sql`: "",
			`--tokens {"prompt":[1]}`:                                        "",
		} {
			r := startFakeReplica(t, 200, map[string]string{
				"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines",` +
					`"ports":{"engines":9000},"workers":1,"format_level":12}`,
				"/instances": `{"instances":[{"instance_id":"a"},{"instance_id":"b"}]}`,
				"/clear":     done, "/compress": done, "/unpin": done, "/move": done,
			})
			line := command + " " + urls.Replace(args)
			code, _, stderr := kvctrld(strings.Fields(line + " --addr " + r.URL)...)
			wasSent := strings.Contains(strings.Join(r.requests, "\n"), "POST ")
			if wantError == "" && (code != 0 || stderr != "" || !wasSent) {
				t.Errorf("%s: got exit code %d and %q, want success without a warning", line, code, stderr)
			}
			if wantError != "" && (code != exitConfig || !strings.Contains(stderr, wantError) || wasSent) {
				t.Errorf("%s: got exit code %d, %q and the requests %q, want no command and an error with %q",
					line, code, stderr, r.requests, wantError)
			}
		}
	}
}

func TestParseText_RejectsARequestThatIsNotJSON(t *testing.T) {
	for text, isRejected := range map[string]bool{
		`{"model": "m", "prompt": "hi",}`:                    true,
		`{"messages": [{"role": "user", "content": "hi"},]}`: true,
		"[\n  {\"role\": \"user\", \"content\": \"hi\"},\n]": true,
		`{'prompt': 'hi'}`:                       true,
		`{"prompt": "cut of`:                     true,
		`[INST] What does "role": mean? [/INST]`: false,
		`{name} is a placeholder`:                false,
	} {
		if _, err := parseText(text); (err != nil) != isRejected {
			t.Errorf("%s: got error %v, want one: %t", text, err, isRejected)
		}
	}
}

func TestRowsOfTokens_NothingIsDestroyedUnlessTheyAreOnePrompt(t *testing.T) {
	const done = `{"event_id":"E","num_tokens":1}`
	for _, command := range []string{"clear a", "delete a", "compress a", "unpin a", "move a b", "move a b --copy"} {
		for tokens, isAmbiguous := range map[string]bool{
			"5,6,7\n8,9\n":       true,
			"0..511\n600..999\n": true,
			"5,6,7,\n8,9\n":      false,
			"5\n6\n7\n":          false,
			strings.Repeat("5 6 7 8 9 10 11 12\n", 64): false,
		} {
			r := startFakeReplica(t, 200, map[string]string{
				"/admin/status": `{"node_id":"n1","leader":{"node_id":"n1"},"plane":"engines",` +
					`"ports":{"engines":9000},"workers":1,"format_level":12}`,
				"/instances": `{"instances":[{"instance_id":"a"},{"instance_id":"b"}]}`,
				"/clear":     done, "/compress": done, "/unpin": done, "/move": done,
			})
			code, _, stderr := kvctrld(append(strings.Fields(command), "--tokens", tokens, "--addr", r.URL)...)
			wasSent := strings.Contains(strings.Join(r.requests, "\n"), "POST ")
			wantRefusal := isAmbiguous && !strings.HasSuffix(command, "--copy")
			wasRefused := code == exitConfig && strings.Contains(stderr, "separate prompts")
			if wasSent == wantRefusal || wasRefused != wantRefusal {
				t.Errorf("%s with %.30q: got exit code %d, %q and the requests %.200q, want a refusal: %t",
					command, tokens, code, stderr, r.requests, wantRefusal)
			}
		}
	}
}
