package cli

import (
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// storedModels has a base model, an adapter, a tenant, a second world size, and a model with a pinned revision.
const storedModels = `{"models":[{"model_name":"m","world_size":1},
 {"model_name":"m","world_size":1,"tags":{"lora":"5b"}}, {"model_name":"m","world_size":1,"cache_salt":"bob"},
 {"model_name":"wide","world_size":2}, {"model_name":"wide","world_size":4},
 {"model_name":"private","world_size":1,"cache_salt":"alice"},
 {"model_name":"pinned","world_size":1,"tags":{"revision":"r1","user":"u"}}]}`

// promptCommands are the commands that take a prompt for MP servers, with the request that each sends.
var promptCommands = map[string][]string{
	"POST /directory/match":  {"lookup"},
	"POST /cache/pins":       {"pin"},
	"DELETE /cache/pins":     {"unpin"},
	"POST /cache/delete":     {"delete", "a"},
	"POST /cache/prefetches": {"prefetch", "a", "--wait=false"},
	"POST /cache/moves":      {"move", "a", "b", "--wait=false"},
}

// runWithPrompt runs a command against a fake coordinator, and returns the first request to a route.
func runWithPrompt(t *testing.T, route string, args ...string) (code int, request, stderr string) {
	t.Helper()
	url, requests := startFakeCoordinator(t, map[string]string{
		"GET /directory/models": storedModels, route: `{"requested":1,"chunks":1,"status":"submitted"}`,
		"GET /status": `{"registry":{"seconds_since_heartbeat":{"a":1,"b":1}}}`,
	})
	code, _, stderr = kvctrld(append(slices.Clone(args), "--addr", url)...)
	for line := range strings.Lines(requests()) {
		if strings.HasPrefix(line, route) {
			return code, line, stderr
		}
	}
	return code, "", stderr
}

func TestPromptFileSelectsTheChunks(t *testing.T) {
	for _, tt := range []struct {
		file  string
		flags []string
		want  []string // parts of the request
	}{
		{
			file: `{"token_ids":[1],"model_name":"m","world_size":1,"tags":{"lora":"5b"}}`,
			want: []string{`"tags":{"lora":"5b"}`, `"cache_salt":""`},
		},
		{
			file:  `{"token_ids":[1],"tags":{"lora":"5b"}}`,
			flags: []string{"--tag", "lora=5b"},
			want:  []string{`"tags":{"lora":"5b"}`},
		},
		{
			file: `{"prompt":[1],"model":"m","cache_salt":"bob"}`,
			want: []string{`"cache_salt":"bob"`, `"model_name":"m"`},
		},
		{file: `{"prompt":[1],"model":"m"}`, flags: []string{"--salt", "bob"}, want: []string{`"cache_salt":"bob"`}},
		{file: `{"token_ids":[1],"world_size":4}`, want: []string{`"model_name":"wide"`, `"world_size":4`}},
		{
			file:  `{"token_ids":[1],"model_name":"m","lora_name":"sql"}`,
			flags: []string{"--tag", "lora=5b"},
			want:  []string{`"tags":{"lora":"5b"}`},
		},
		{
			file: `{"prompt":[1],"model":"pinned","kv_transfer_params":{"lmcache.tag.user":"u"}}`,
			want: []string{`"tags":{"revision":"r1","user":"u"}`},
		},
		{file: `{'prompt_token_ids': [1], 'cache_salt': 'bob'}`, want: []string{`"cache_salt":"bob"`}},
	} {
		for route, command := range promptCommands {
			args := slices.Concat(command, []string{"--tokens", tt.file}, tt.flags)
			_, request, stderr := runWithPrompt(t, route, args...)
			for _, want := range tt.want {
				if !strings.Contains(request, want) {
					t.Errorf("%q: got request %q (%s), want %s in it", args, request, stderr, want)
				}
			}
		}
	}
	for route, command := range promptCommands {
		args := slices.Concat(command, strings.Fields(`--text {"prompt":[7]} --tokenizer no --model m --ranks 1 `+
			`--lora sql=/a`))
		want := `"lora":"` + promptscope.AdapterTag("sql", "/a") + `"`
		if _, request, stderr := runWithPrompt(t, route, args...); !strings.Contains(request, want) {
			t.Errorf("%q: got request %q (%s), want %s in it", args, request, stderr, want)
		}
	}
	_, request, _ := runWithPrompt(t, "POST /directory/diagnose", "diagnose", "--tokenizer", "unused",
		"--text", `{"model":"m","prompt":[1],"cache_salt":"carol"}`)
	if want := `{"cache_salt":"carol","model_name":"m","token_ids":[1]}`; !strings.Contains(request, want) {
		t.Errorf("diagnose: got request %q, want %s", request, want)
	}
}

func TestPromptFileNeverSelectsOtherChunks(t *testing.T) {
	for _, tt := range []struct {
		file  string
		flags []string
		want  string // in stderr
	}{
		{
			file:  `{"token_ids":[1],"model_name":"m"}`,
			flags: []string{"--model", "wide"},
			want:  `model "m", but --model is "wide"`,
		},
		{
			file:  `{"token_ids":[1],"world_size":2}`,
			flags: []string{"--ranks", "4"},
			want:  "world_size 2, but --ranks is 4",
		},
		{file: `{"token_ids":[1],"cache_salt":""}`, flags: []string{"--salt", "bob"}, want: `but --salt is "bob"`},
		{file: `{"token_ids":[1],"tags":{"lora":"5b"}}`, flags: []string{"--tag", "lora=6c"}, want: "but --tag is"},
		{file: `{"token_ids":[1],"tags":{}}`, flags: []string{"--tag", "lora=5b"}, want: "but --tag is"},
		{file: `{"token_ids":[1],"model_name":"m","lora_name":"sql"}`, want: "--lora NAME=PATH"},
		{file: `{"token_ids":[1],"lora_name":"sql"}`, flags: []string{"--lora", "a=/a"}, want: "another LoRA adapter"},
		{file: "1", flags: []string{"--lora", "a=/a", "--tag", "lora=5b"}, want: "different adapters"},
		{file: "1", flags: []string{"--lora", "sql"}, want: "name=path"},
		{file: `{"token_ids":[1],"cache_salt":"carol"}`, want: `no chunks are stored for cache_salt "carol"`},
		{file: `{"prompt":[1],"model":"sql-adapter"}`, want: `no chunks are stored for model "sql-adapter"`},
		{file: `{"prompt":[1],"model":"private"}`, want: `cache_salt ""`},
		{file: `{"prompt":[1,2],"model":"m","truncate_prompt_tokens":1}`, want: "truncate_prompt_tokens"},
	} {
		for route, command := range promptCommands {
			args := slices.Concat(command, []string{"--tokens", tt.file}, tt.flags)
			code, request, stderr := runWithPrompt(t, route, args...)
			isMiss := command[0] == "lookup" && strings.HasPrefix(stderr, "warning: no chunks")
			isRefused := code == exitConfig || isMiss
			if !isRefused || request != "" || !strings.Contains(stderr, tt.want) {
				t.Errorf("%q: got exit code %d, request %q, %q; want no request and %q",
					args, code, request, stderr, tt.want)
			}
		}
	}
}

func TestSavedOptionsMustMatchTheFlags(t *testing.T) {
	for route, tt := range map[string]struct{ field, flag string }{
		"POST /cache/delete": {`"tier":"l1"`, "--tier=l1"},
		"POST /cache/moves":  {`"keep_source":true`, "--copy=true"},
		"POST /cache/pins":   {`"ttl_seconds":60`, "--ttl=60"},
	} {
		args := append(slices.Clone(promptCommands[route]), "--tokens",
			`{"token_ids":[1],"model_name":"m",`+tt.field+`}`)
		code, request, stderr := runWithPrompt(t, route, args...)
		if code != exitConfig || request != "" || !strings.Contains(stderr, "pass "+tt.flag) {
			t.Errorf("%q: got exit code %d, request %q, %q; want a hint at %s", args, code, request, stderr, tt.flag)
		}
		_, request, stderr = runWithPrompt(t, route, append(args, tt.flag)...)
		if !strings.Contains(request, tt.field) {
			t.Errorf("%q with %s: got request %q (%s), want %s in it", args, tt.flag, request, stderr, tt.field)
		}
	}
}

func TestEnginesGetThePromptsScope(t *testing.T) {
	adapter := `"tags":{"lora":"` + promptscope.AdapterTag("sql", "/a") + `"}`
	for _, command := range [][]string{
		{"lookup"}, {"diagnose"}, {"pin", "a"}, {"unpin", "a"}, {"compress", "a"}, {"decompress", "a"},
		{"move", "a", "b"},
	} {
		for args, want := range map[string]string{
			`--tokens 1 --tenant bob`:                                          `"cache_salt":"bob"`,
			`--tokens 1 --tag user=u`:                                          `"tags":{"user":"u"}`,
			`--tokens 1 --lora sql=/a`:                                         adapter,
			`--tokens {"tokens":[1],"cache_salt":"bob"}`:                       `"cache_salt":"bob"`,
			`--tokens {"tokens":[1],"request_configs":{"lmcache.tag.u":"v"}}`:  `"tags":{"u":"v"}`,
			`--tokens {"tokens":[1],"lora_name":"sql","lora_path":"/a"}`:       adapter,
			`--text {"prompt":[1],"model":"sql"} --tokenizer no --lora sql=/a`: adapter,
		} {
			r := startFakeReplica(t, 200, map[string]string{"/" + command[0]: `{"num_tokens":1}`})
			code, _, stderr := kvctrld(slices.Concat(command, strings.Fields(args), []string{"--addr", r.URL})...)
			if code != 0 || stderr != "" || len(r.requests) != 1 || !strings.Contains(r.requests[0], want) {
				t.Errorf("%q %s: got exit code %d, requests %q, %q; want one request with %s",
					command, args, code, r.requests, stderr, want)
			}
		}
		if oneOf(command[0], "compress", "unpin", "move") {
			continue // These refuse a model that may be an adapter.
		}
		r := startFakeReplica(t, 200, map[string]string{"/" + command[0]: `{"num_tokens":1}`})
		code, _, stderr := kvctrld(append(command, "--tokens", `{"prompt":[1],"model":"m"}`, "--addr", r.URL)...)
		if code != 0 || !strings.HasPrefix(stderr, "warning: in-process engines do not report a model") {
			t.Errorf("%q with a model: got exit code %d, %q; want success and a warning", command, code, stderr)
		}
	}
}

func TestCommandsRejectScopesInOtherSpellings(t *testing.T) {
	run := func(command, args string) (code, requests int, stderr string) {
		r := startFakeReplica(t, 200, map[string]string{"/" + strings.Fields(command)[0]: `{"num_tokens":1}`})
		code, _, stderr = kvctrld(strings.Fields(command + " " + args + " --addr " + r.URL)...)
		return code, len(r.requests), stderr
	}
	for _, command := range []string{"pin a", "unpin a", "compress a", "move a b", "pin", "prefetch a", "delete a"} {
		for args, want := range map[string]string{
			`--tokens {"tokens":[1],"tenant":"bob"}`:             "write cache_salt, or pass --tenant",
			`--tokens {"tokens":[1],"extra_body":{"tag":"a=b"}}`: "pass --tag",
			`--tokens {"tokens":[1],"adapter_name":"sql"}`:       "pass --lora",
			`--tokens 1 --tag lmcache.tag.app=chat`:              "--tag app=chat",
		} {
			if code, requests, stderr := run(command, args); code != exitConfig || requests > 0 ||
				!strings.Contains(stderr, want) {
				t.Errorf("%s %s: got exit code %d, %d requests, %q; want a rejection with %q",
					command, args, code, requests, stderr, want)
			}
		}
	}
	for _, tt := range []struct{ command, args, warning string }{
		{"lookup", `--tokens {"tokens":[1],"tenant":"bob"}`, "pass --tenant"},
		{"pin a", `--tokens 1 --tag app=chat,user=7`, "repeat --tag"},
		{"pin a", `--tokens {"tokens":[1],"tenant":"bob"} --tenant bob`, ""},
		{"pin a", `--tokens {"tokens":[1],"tenant":"Bob","cache_salt":"x"}`, ""},
		{"pin a", `--tokens {"tokens":[1],"tenant":null,"comment":"x"}`, ""},
	} {
		code, _, stderr := run(tt.command, tt.args)
		if code != 0 || !strings.Contains(stderr, tt.warning) || (stderr == "") != (tt.warning == "") {
			t.Errorf("%s %s: got exit code %d, %q; want success and the warning %q",
				tt.command, tt.args, code, stderr, tt.warning)
		}
	}
}

func TestSimulateRejectsPromptFilesThatItCannotHonor(t *testing.T) {
	for _, tt := range []struct {
		prompt     string
		flags      []string
		simulateMP bool
		want       string
	}{
		{prompt: `{"tokens":[1],"cache_salt":"bob"}`, want: "add --mp"},
		{
			prompt: `{"tokens":[1],"tags":{"lora":"5b"}}`, flags: []string{"--mp"}, simulateMP: true,
			want: "does not support",
		},
		{
			prompt: `{"tokens":[1],"model":"b"}`, flags: []string{"--model", "a"}, simulateMP: true,
			want: "but --model is",
		},
	} {
		cmd := newSimulate()
		if err := cmd.ParseFlags(append(tt.flags, "--prompt", tt.prompt)); err != nil {
			t.Fatal(err)
		}
		var s simulation
		s.simulateMP = tt.simulateMP
		s.promptArgs = []string{tt.prompt}
		s.servers.Model = "a"
		if err := s.readPrompts(cmd); err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("%s with %q: got %v, want an error with %q", tt.prompt, tt.flags, err, tt.want)
		}
	}
}

func TestTextIsTokenizedWholeOrRejected(t *testing.T) {
	const messages = `"messages":[{"role":"user","content":"hi"}]`
	for _, tt := range []struct{ text, wantTokenize string }{
		{
			text:         `{"custom_id":"1","url":"/v1/chat/completions","body":{` + messages + `}}`,
			wantTokenize: `{` + messages + `}`,
		},
		{
			text:         `{"reasoning_effort":"low","documents":[1],"chat_template_kwargs":{"a":1},` + messages + `}`,
			wantTokenize: `{"chat_template_kwargs":{"a":1,"documents":[1],"reasoning_effort":"low"},` + messages + `}`,
		},
		{
			text:         `{"extra_body":{"add_generation_prompt":false},` + messages + `}`,
			wantTokenize: `{"add_generation_prompt":false,` + messages + `}`,
		},
	} {
		r := startFakeReplica(t, 200, map[string]string{"/lookup": `{"layout_info":{}}`, "/tokenize": `{"tokens":[5]}`})
		code, _, stderr := kvctrld("lookup", "--text", tt.text, "--tokenize-url", r.URL, "--addr", r.URL)
		want := []string{"POST /tokenize " + tt.wantTokenize, `POST /lookup? {"tokens":[5]}`}
		if code != 0 || !slices.Equal(r.requests, want) {
			t.Errorf("%s: got exit code %d, %s, requests %q; want %q", tt.text, code, stderr, r.requests, want)
		}
	}
	for text, want := range map[string]string{
		`{"system":"Be brief.",` + messages + `}`:             `"system" prompt`,
		`{"conversations":[{"from":"human","value":"hi"}]}`:   "ShareGPT",
		`[{"conversations":[{"from":"human","value":"hi"}]}]`: "a list of requests",
		`{"model":"m","input":"hi"}`:                          "Responses or Embeddings",
		`{` + messages + "}\n{" + messages + `}`:              "more than one request",
	} {
		code, _, stderr := kvctrld("diagnose", "--text", text, "--tokenizer", "unused")
		if code != exitConfig || !strings.Contains(stderr, want) {
			t.Errorf("%s: got exit code %d, %q; want a rejection with %q", text, code, stderr, want)
		}
	}
}

func TestTextWarnsOfLookalikesOfSavedRequests(t *testing.T) {
	const chat = `{"messages": [{"role": "user", "content": "hi"}]}`
	for text, wantWarning := range map[string]bool{
		"```json\n" + chat + "\n```":               true,
		"// from the log\n" + chat:                 true,
		"curl -d '{\"prompt\": \"hi\"}' URL":       true,
		strconv.Quote(chat):                        true,
		"model: m\nmessages:\n  - role: user\n":    true,
		`{"question": "hi"}`:                       true,
		chat:                                       false,
		"Your role: answer the prompt: briefly.":   false,
		"[INST] Summarize these messages: [/INST]": false,
		"42": false,
	} {
		if in, err := parseText(text); err != nil || (in.warning != "") != wantWarning {
			t.Errorf("%q: got warning %q, %v; want a warning: %t", text, in.warning, err, wantWarning)
		}
	}
}
