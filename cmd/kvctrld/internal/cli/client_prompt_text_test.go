package cli

import (
	"bytes"
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func TestText_IsTokenizedByAVLLMServerOrATokenizerFile(t *testing.T) {
	file := filepath.Join(t.TempDir(), "prompt.txt")
	if err := os.WriteFile(file, []byte("héllo\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	const tokenizers = repoRoot + "/internal/prompt/tokenizer/testdata/"
	folder := t.TempDir()
	model, err := os.ReadFile(tokenizers + "gpt2.json")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(folder, "tokenizer.json"), append([]byte("\ufeff"), model...),
		0o600); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		name     string
		args     []string
		wantBody string // body of POST /diagnose
	}{
		{
			name:     "server URL",
			args:     []string{"--text", "@" + file, "--tokenize-url", "URL"},
			wantBody: `{"tokens":[5,6,7]}`,
		},
		{
			name:     "URL with /tokenize",
			args:     []string{"--text", "@" + file, "--tokenize-url", "URL/tokenize"},
			wantBody: `{"tokens":[5,6,7]}`,
		},
		{
			name:     "URL with /v1",
			args:     []string{"--text", "@" + file, "--tokenize-url", "URL/v1/"},
			wantBody: `{"tokens":[5,6,7]}`,
		},
		{
			name:     "model directory",
			args:     []string{"--text", "a b", "--tokenizer", folder},
			wantBody: `{"tokens":[67,284]}`,
		},
		{
			name:     "tokenizer file",
			args:     []string{"--text", "a b", "--tokenizer", tokenizers + "gpt2.json"},
			wantBody: `{"tokens":[67,284]}`,
		},
		{
			name:     "tokenizer with a BOS token",
			args:     []string{"--text", "a", "--tokenizer", tokenizers + "llama3.json"},
			wantBody: `{"tokens":[0,67]}`,
		},
		{
			name: "no special tokens, local",
			args: []string{"--text", "<|begin_of_text|>a", "--no-special-tokens", "--tokenizer",
				tokenizers + "llama3.json"},
			wantBody: `{"tokens":[0,67]}`,
		},
		{
			name:     "no special tokens, remote",
			args:     []string{"--text", "x", "--no-special-tokens", "--tokenize-url", "URL"},
			wantBody: `{"tokens":[5,6,7]}`,
		},
		{
			name:     "standard input",
			args:     []string{"--text", "-", "--tokenizer", tokenizers + "gpt2.json"},
			wantBody: `{"tokens":[67]}`,
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			r := startFakeReplica(t, 200, map[string]string{"/diagnose": sampleDiagnosis,
				"/tokenize": `{"count":3,"max_model_len":99,"tokens":[5,6,7],"token_strs":null}`})
			args := append([]string{"diagnose", "--addr", r.URL}, tt.args...)
			for i := range args {
				args[i] = strings.Replace(args[i], "URL", r.URL, 1)
			}
			root := newRootCommand()
			root.SetArgs(args)
			root.SetIn(strings.NewReader("a"))
			root.SetOut(&bytes.Buffer{})
			if err := root.ExecuteContext(context.Background()); err != nil {
				t.Fatal(err)
			}
			got := r.requests[len(r.requests)-1]
			if got != "POST /diagnose? "+tt.wantBody && got != "POST /diagnose "+tt.wantBody {
				t.Errorf("got request %q, want %s", got, tt.wantBody)
			}
			wantTokenize := `POST /tokenize {"prompt":"héllo\n"}`
			if slices.Contains(tt.args, "--no-special-tokens") {
				wantTokenize = `POST /tokenize {"add_special_tokens":false,"prompt":"x"}`
			}
			if strings.Contains(tt.args[len(tt.args)-1], "URL") && r.requests[0] != wantTokenize {
				t.Errorf("got tokenizer request %q, want %s", r.requests[0], wantTokenize)
			}
		})
	}
}

func TestText_RejectsInvalidFlagsAndInput(t *testing.T) {
	notUTF8 := filepath.Join(t.TempDir(), "x")
	if err := os.WriteFile(notUTF8, []byte{0xff}, 0o600); err != nil {
		t.Fatal(err)
	}
	other := filepath.Join(t.TempDir(), "tokenizer.json")
	if err := os.WriteFile(other, []byte(`{"model":{"type":"Unigram"}}`), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		args []string
		want string
	}{
		{nil, "missing --tokens or --text"},
		{[]string{"--tokens", "1", "--text", "x"}, "cannot be used together"},
		{[]string{"--text", "x"}, "--text needs --tokenizer FILE or --tokenize-url URL"},
		{[]string{"--tokens", "1", "--tokenizer", "x"}, "--tokenize-url need --text"},
		{[]string{"--text", "x", "--tokenizer", "a", "--tokenize-url", "b"}, "cannot be used together"},
		{[]string{"--tokens", "1", "--no-special-tokens"}, "cannot be used together"},
		{[]string{"--tokens", "x"}, `token "x" is not an integer`},
		{[]string{"--text", "@/nowhere", "--tokenizer", "x"}, "text: open /nowhere"},
		{[]string{"--text", "@" + notUTF8, "--tokenizer", "x"}, "text: not UTF-8"},
		{[]string{"--text", "x", "--tokenizer", "/nowhere"}, "--tokenizer: open /nowhere"},
		{[]string{"--text", "x", "--tokenizer", other}, `"Unigram" is not supported`},
		{[]string{"--text", "x", "--tokenize-url", "ftp://x"}, "--tokenize-url: "},
	} {
		checkExit(t, exitConfig, c.want, append([]string{"diagnose"}, c.args...)...)
	}
}

func TestText_ChatIsSentToTheTokenizerAsMessages(t *testing.T) {
	const messages = `[{"role":"user","content":"hi"}]`
	for text, want := range map[string]string{
		messages: `POST /tokenize {"messages":` + messages + `}`,
		`{"model":"m","temperature":0,"tools":[],"messages":` + messages + `}`: `POST /tokenize {"messages":` +
			messages + `,"tools":[]}`,
		`{"messages":[]}`: `POST /tokenize {"prompt":"{\"messages\":[]}"}`,
		`[1]`:             `POST /tokenize {"prompt":"[1]"}`,
	} {
		r := startFakeReplica(t, 200, map[string]string{"/diagnose": sampleDiagnosis, "/tokenize": `{"tokens":[5]}`})
		code, _, stderr := kvctrld("diagnose", "--text", text, "--tokenize-url", r.URL, "--addr", r.URL)
		if code != 0 || r.requests[0] != want {
			t.Errorf("%s: got exit code %d, stderr %q and requests %q, want 0 and %s",
				text, code, stderr, r.requests, want)
		}
	}
	checkExit(t, exitConfig, "use --tokenize-url", "diagnose", "--text", messages, "--tokenizer", "x")
}

func TestText_CompletionRequestMustHaveExactlyOnePrompt(t *testing.T) {
	const tokenized = `{"tokens":[5]}`
	for _, tt := range []struct{ text, tokenize, diagnose string }{
		{
			text:     `{"model":"meta-llama/Llama-3.2-3B-Instruct","prompt":"Hello","max_tokens":16,"temperature":0}`,
			tokenize: `{"prompt":"Hello"}`,
			diagnose: tokenized,
		},
		{text: `{"model":"m","prompt":["Hello"]}`, tokenize: `{"prompt":"Hello"}`, diagnose: tokenized},
		{
			text:     `{"prompt":"Hello","add_special_tokens":false}`,
			tokenize: `{"add_special_tokens":false,"prompt":"Hello"}`,
			diagnose: tokenized,
		},
		{text: `{"model":"m","prompt":[128000,9906]}`, diagnose: `{"tokens":[128000,9906]}`},
		{text: `{"model":"m","prompt":[[128000,9906]]}`, diagnose: `{"tokens":[128000,9906]}`},
		{
			text:     `{"make":"VW","model":"Golf"}`,
			tokenize: `{"prompt":"{\"make\":\"VW\",\"model\":\"Golf\"}"}`,
			diagnose: tokenized,
		},
	} {
		r := startFakeReplica(t, 200, map[string]string{"/diagnose": sampleDiagnosis, "/tokenize": `{"tokens":[5]}`})
		var want []string
		if tt.tokenize != "" {
			want = append(want, "POST /tokenize "+tt.tokenize)
		}
		want = append(want, "POST /diagnose? "+tt.diagnose)
		code, _, stderr := kvctrld("diagnose", "--text", tt.text, "--tokenize-url", r.URL, "--addr", r.URL)
		if code != 0 || !slices.Equal(r.requests, want) {
			t.Errorf("%s: got exit code %d, stderr %q and requests %q, want 0 and %q",
				tt.text, code, stderr, r.requests, want)
		}
	}
	for _, text := range []string{
		`{"model":"m","prompt":["a","b"]}`, `{"model":"m","prompt":["1","2"]}`, `{"model":"m","prompt":[]}`,
		`{"model":"m","prompt":[[1],[2]]}`, `{"model":"m","prompt":null}`,
	} {
		checkExit(t, exitConfig, "exactly one prompt", "diagnose", "--text", text, "--tokenizer", "x")
	}
}

func TestText_ReportsInvalidTokenizerResponses(t *testing.T) {
	for _, c := range []struct {
		status int
		body   string
		want   string
	}{
		{status: 404, body: `{"detail":"Not Found"}`, want: "/tokenize: Not Found (404)"},
		{status: 200, body: `{"token_ids":[1]}`, want: "the response has no list of tokens"},
		{status: 200, body: `<html>`, want: "the response has no list of tokens"},
		{status: 200, body: `{"tokens":["a"]}`, want: "the response has no list of tokens"},
	} {
		r := startFakeReplica(t, c.status, map[string]string{"/tokenize": c.body})
		checkExit(t, exitFailed, c.want, "diagnose", "--text", "x", "--tokenize-url", r.URL)
	}
	checkExit(t, exitFailed, "pass token IDs with --tokens",
		"diagnose", "--text", "x", "--tokenize-url", closedPortURL(t))
}
