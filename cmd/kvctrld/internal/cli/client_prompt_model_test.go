package cli

import (
	"slices"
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

// startFakeVLLM starts a server that has the base model "chat" from the path "m", and its adapter "sql".
func startFakeVLLM(t *testing.T) (url string) {
	return startFakeReplica(t, 200, map[string]string{"/v1/models": `{"data":[` +
		`{"id":"chat","root":"m","parent":null},{"id":"sql","root":"/adapters/sql","parent":"chat"}]}`}).URL
}

func TestSavedRequest_WarnsOnlyOfAdaptersThatVLLMHas(t *testing.T) {
	vllm := startFakeVLLM(t)
	url := startFakeFleet(t, []string{"a"}, func(fleetRequest) string { return `{"num_tokens":1}` })
	for _, command := range []string{"lookup", "diagnose", "pin a", "pin *", "move a b --copy"} {
		for model, want := range map[string]string{
			"chat": "", "sql": "add --lora sql=/adapters/sql", "other": "does not serve the model",
		} {
			code, _, stderr := kvctrld(append(strings.Fields(command), "--text", `{"prompt":[1],"model":"`+model+`"}`,
				"--tokenize-url", vllm, "--addr", url)...)
			wantRefusal := model == "sql" && !oneOf(command, "lookup", "diagnose")
			if (code != 0) != wantRefusal || !strings.Contains(stderr, want) || want == "" && stderr != "" ||
				strings.Contains(stderr, "LoRA") != (model == "sql") {
				t.Errorf("%s with %s: got exit code %d and %q, want %q", command, model, code, stderr, want)
			}
		}
	}
}

func TestSavedRequest_ServedNameSelectsTheStoredModel(t *testing.T) {
	vllm := startFakeVLLM(t)
	for route, command := range promptCommands {
		for args, want := range map[string]string{
			`--text {"prompt":[1],"model":"chat"} --tokenize-url VLLM`:              `"model_name":"m"`,
			`--text {"prompt":[1],"model":"chat"} --tokenize-url VLLM --model chat`: `"model_name":"m"`,
			`--tokens {"prompt":[1],"model":"chat"} --model m --ranks 1`:            `"model_name":"m"`,
			`--text {"prompt":[1],"model":"sql"} --tokenize-url VLLM`:               "",
			`--text {"prompt":[1],"model":"sql"} --tokenize-url VLLM --model m`:     "",
		} {
			line := slices.Concat(command, strings.Fields(strings.Replace(args, "VLLM", vllm, 1)))
			_, request, stderr := runWithPrompt(t, route, line...)
			isRefused := request == "" && strings.Contains(stderr, "add --lora sql=/adapters/sql")
			if !strings.Contains(request, want) || isRefused != (want == "") {
				t.Errorf("%q: got the request %q and %q, want %q", line, request, stderr, want)
			}
		}
	}
}

// Every line of flags that an error offers makes the command work.
func TestModelListError_PrintsOnlyFlagsThatWork(t *testing.T) {
	for route, command := range promptCommands {
		for _, file := range []string{
			"1", `{"prompt":[1],"model":"chat"}`, `{"prompt":[1],"model":"private"}`,
			`{"token_ids":[1],"world_size":3}`, `{"token_ids":[1],"cache_salt":"carol"}`,
			`{"prompt":[1],"model":"m","cache_salt":"carol"}`,
		} {
			args := slices.Concat(command, []string{"--tokens", file})
			_, _, stderr := runWithPrompt(t, route, args...)
			for line := range strings.Lines(stderr) {
				_, flags, isOffer := strings.Cut(line, "  --")
				if !isOffer {
					continue
				}
				retry := slices.Clone(args)
				for word := range strings.FieldsSeq("--" + flags) {
					retry = append(retry, strings.Trim(word, "'"))
				}
				if _, request, stderr := runWithPrompt(t, route, retry...); request == "" {
					t.Errorf("%q is refused: %s", retry, stderr)
				}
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
