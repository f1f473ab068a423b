package main

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"

	"github.com/kvctrl/kvctrl/internal/tokenids"
	"github.com/kvctrl/kvctrl/internal/tokenizer"
)

// maxTokenText is the largest size in bytes of a file with tokens.
const maxTokenText = 64 << 20

// readTokens reads a prompt: "1,2,3", ranges such as "0..1023", "@FILE", or "-" for
// standard input. The text may also be what tools save: JSON, a line of a log, or a table.
func readTokens(arg string, stdin io.Reader) ([]int64, error) {
	text, err := readInput(arg, stdin, maxTokenText)
	if err != nil {
		return nil, misuse("tokens: %w", err)
	}
	if strings.TrimSpace(text) == "" && arg != "" {
		return nil, misuse("tokens: the input is empty")
	}
	tokens, err := tokenids.Parse(text)
	if _, noFile := os.Stat(arg); err != nil && noFile == nil {
		return nil, misuse("%w; to read the file, write @%s", err, arg)
	} else if err != nil {
		return nil, misuse("%w", err)
	} else if len(tokens) > tokenids.Most {
		return nil, misuse("more than %d tokens", tokenids.Most)
	}
	return tokens, nil
}

// maxText is the largest size in bytes of a prompt that is given as text.
const maxText = 16 << 20

// textArgs are the flags for a prompt that is given as text, and how to tokenize it.
type textArgs struct {
	text, tokenizer, tokenizeURL string
	bare                         bool // add no special tokens
}

func (a *textArgs) flags(r *remote) {
	f := r.Flags()
	f.StringVar(&a.text, "text", "",
		"the prompt as text, @FILE, or - for standard input; needs --tokenizer or --tokenize-url")
	f.StringVar(&a.tokenizer, "tokenizer", "", "the model's tokenizer.json, or its folder, "+
		"used to tokenize --text (byte-level BPE only, as in Llama 3 and Qwen)")
	f.StringVar(&a.tokenizeURL, "tokenize-url", "",
		"a vLLM server, such as http://vllm-0:8000, whose POST /tokenize tokenizes --text")
	f.BoolVar(&a.bare, "no-special-tokens", false,
		"do not add special tokens to --text, because the chat template has already done so")
	r.MarkFlagsMutuallyExclusive("tokens", "text")
	r.MarkFlagsMutuallyExclusive("tokens", "no-special-tokens")
	r.MarkFlagsOneRequired("tokens", "text")
	r.MarkFlagsMutuallyExclusive("tokenizer", "tokenize-url")
}

// read returns the prompt's token ids, whether they are given themselves or as text.
func (a *textArgs) read(r *remote) ([]int64, error) {
	if asText := r.Flags().Changed("text"); asText != (a.tokenizer != "" || a.tokenizeURL != "") {
		return nil, misuse("--text needs --tokenizer FILE or --tokenize-url URL, and these need --text: " +
			"engines hash token ids")
	} else if !asText {
		return readTokens(r.prompt, r.InOrStdin())
	}
	text, err := readInput(a.text, r.InOrStdin(), maxText)
	if err != nil {
		return nil, misuse("text: %w", err)
	}
	if _, noFile := os.Stat(a.text); noFile == nil {
		fmt.Fprintf(r.ErrOrStderr(), "kvctrld: the prompt is the text %q; to read the file, write @%s\n",
			a.text, a.text)
	}
	ask, tokens, err := askFor(text)
	if err != nil || tokens != nil {
		return tokens, err
	}
	if a.bare {
		ask["add_special_tokens"] = false
	}
	if a.tokenizer == "" {
		return a.tokenize(r, ask)
	}
	text, isText := ask["prompt"].(string)
	if !isText {
		return nil, misuse("text: this is a chat, and only a server knows the model's chat template: " +
			"use --tokenize-url")
	}
	return a.encode(text, ask["add_special_tokens"] == false)
}

// encode tokenizes a text with a tokenizer.json.
func (a *textArgs) encode(text string, bare bool) ([]int64, error) {
	path := a.tokenizer
	if info, err := os.Stat(path); err == nil && info.IsDir() { // of a model
		path = filepath.Join(path, "tokenizer.json")
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, misuse("--tokenizer: %w", err)
	}
	defer f.Close()
	t, err := tokenizer.Load(decoded(f))
	if err != nil {
		return nil, misuse("--tokenizer %s: %w; ask an engine instead: "+
			"--tokenize-url http://HOST:8000, or POST its /tokenize and give --tokens", a.tokenizer, err)
	}
	if bare {
		return t.EncodeBare(text), nil
	}
	return t.Encode(text), nil
}

// tokenize asks a vLLM server, which adds the special tokens that it adds for completions unless it is told not to.
func (a *textArgs) tokenize(r *remote, ask map[string]any) ([]int64, error) {
	base, err := restURL(a.tokenizeURL)
	if err != nil {
		return nil, misuse("--tokenize-url: %w", err)
	}
	base = strings.TrimSuffix(strings.TrimSuffix(base, "/tokenize"), "/v1") // clients know vLLM by its /v1
	server := client{http: http.DefaultClient, patience: r.patience()}
	answer, err := server.send(r.Context(), base, request{method: http.MethodPost, path: "/tokenize", body: ask})
	if err != nil {
		return nil, fmt.Errorf("token ids from %s/tokenize: %w; give them with --tokens, or name another server",
			base, err)
	}
	got, err := into[struct{ Tokens *[]int64 }](answer, nil)
	if err != nil || got.Tokens == nil {
		return nil, fmt.Errorf("token ids from %s/tokenize: the answer has no list of tokens: is it a vLLM server?",
			base)
	}
	return *got.Tokens, nil
}

// askFor returns what to ask /tokenize for a text, or the token ids that it has already. The text may also be a saved
// chat, with or without the request around it, or the body of a request for completions, as clients send them to
// engines.
func askFor(text string) (ask map[string]any, tokens []int64, err error) {
	object := strings.TrimSpace(text)
	if strings.HasPrefix(object, "[") {
		object = `{"messages":` + object + "}"
	}
	var chat struct{ Messages []struct{ Role string } }
	var body map[string]json.RawMessage
	isChat := json.Unmarshal([]byte(object), &chat) == nil && len(chat.Messages) > 0 && chat.Messages[0].Role != ""
	isBody := json.Unmarshal([]byte(object), &body) == nil && body["messages"] == nil
	prompt, ask := body["prompt"], map[string]any{}
	switch {
	case isChat:
		for _, name := range chatFields {
			if part, ok := body[name]; ok {
				ask[name] = part
			}
		}
		return ask, nil, nil
	case isBody && prompt == nil && body["model"] != nil && body["input"] != nil: // of another route
		return nil, nil, errNoOnePrompt
	case !isBody || prompt == nil:
		return map[string]any{"prompt": text}, nil, nil
	}
	texts := []string{""}
	if prompt[0] == '"' {
		err = json.Unmarshal(prompt, &texts[0])
	} else if json.Unmarshal(prompt, &texts) != nil {
		if tokens, err = tokenids.OfJSON(prompt); err == nil {
			return nil, tokens, nil
		}
	}
	if err != nil || len(texts) != 1 { // a batch of one prompt is as good
		return nil, nil, errNoOnePrompt
	}
	if ask["prompt"] = texts[0]; string(body["add_special_tokens"]) == "false" {
		ask["add_special_tokens"] = false
	}
	return ask, nil, nil
}

// chatFields are what the tokens of a chat depend on.
var chatFields = []string{
	"messages", "tools", "chat_template", "chat_template_kwargs", "add_generation_prompt", "continue_final_message",
}

var errNoOnePrompt = misuse("text: this is the body of a request, but not of one with one prompt: " +
	"want a text or a list of token ids as its prompt, or a chat with its messages")
