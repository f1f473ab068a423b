package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/tokenids"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/internal/osutil/textfile"
	"github.com/kvctrl/kvctrl/internal/prompt/tokenizer"
)

// This file reads an LLM prompt from --text: it parses saved OpenAI requests, and tokenizes the text.

// maxTextBytes is the size limit for a prompt that is given as text.
const maxTextBytes = 16 << 20

// textFlags are the flags that give a prompt as text and select a tokenizer for it.
type textFlags struct {
	text            string // --text: a string, @FILE or -
	tokenizer       string // --tokenizer: path of a tokenizer.json or a model directory
	tokenizeURL     string // --tokenize-url: URL of a vLLM server
	noSpecialTokens bool   // --no-special-tokens
}

// promptUsage is the prompt in the usage line of a command that calls addPromptFlags.
const promptUsage = "--tokens TOKENS | --text TEXT"

// addPromptFlags adds --tokens, --text and the tokenizer flags. The command needs exactly one of --tokens and --text.
func (c *clientCommand) addPromptFlags() {
	c.addOptionalPromptFlags()
	c.MarkFlagsOneRequired("tokens", "text")
}

// addOptionalPromptFlags is addPromptFlags for a command that also works without a prompt.
func (c *clientCommand) addOptionalPromptFlags() {
	c.addTokensFlag()
	flags := c.Flags()
	t := &c.text
	flags.StringVar(&t.text, "text", "", "the prompt as text or as a saved OpenAI request: a string, @FILE, "+
		"or - for standard input; needs --tokenizer or --tokenize-url")
	flags.StringVar(&t.tokenizer, "tokenizer", "",
		"tokenizer.json file or model directory for tokenizing --text (byte-level BPE only, as in Llama 3 and Qwen)")
	flags.StringVar(&t.tokenizeURL, "tokenize-url", "",
		"URL of the vLLM server that tokenizes --text, such as http://vllm-0:8000")
	flags.BoolVar(&t.noSpecialTokens, "no-special-tokens", false,
		"do not add special tokens to --text; use this flag if the text already has the chat template applied")
	c.MarkFlagsMutuallyExclusive("tokens", "text")
	c.MarkFlagsMutuallyExclusive("tokens", "no-special-tokens")
	c.MarkFlagsMutuallyExclusive("tokenizer", "tokenize-url")
}

// readPrompt reads the value of --text and tokenizes it, either locally or on a vLLM server.
func (t *textFlags) readPrompt(c *clientCommand) (tokenids.Prompt, error) {
	text, err := values.ReadInput(t.text, c.InOrStdin(), maxTextBytes)
	if err != nil {
		return tokenids.Prompt{}, usageErrorf("--text: %w", err)
	}
	if fileExists(t.text) {
		warnf(c.Command, "using the literal text %q as the prompt; to read the file, write @%s", t.text, t.text)
	}
	in, err := parseText(text)
	if err != nil {
		return tokenids.Prompt{}, usageErrorf("--text: %w", err)
	}
	if in.warning != "" {
		warnf(c.Command, "%s", in.warning)
	}
	if in.Tokens != nil {
		return in.Prompt, nil
	}
	if t.noSpecialTokens {
		in.request["add_special_tokens"] = false
	}
	plain, isPlain := in.request["prompt"].(string)
	switch {
	case t.tokenizer == "":
		in.Tokens, err = t.tokenizeRemotely(c, in.request)
	case isPlain:
		in.Tokens, err = t.tokenizeLocally(plain, in.request["add_special_tokens"] != false)
	default:
		err = usageErrorf("--text is a chat, and --tokenizer cannot apply the model's chat template: " +
			"use --tokenize-url")
	}
	return in.Prompt, err
}

// tokenizeLocally tokenizes a text with a tokenizer.json file.
func (t *textFlags) tokenizeLocally(text string, addSpecialTokens bool) ([]int64, error) {
	path := t.tokenizer
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		path = filepath.Join(path, "tokenizer.json")
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, usageErrorf("--tokenizer: %w", err)
	}
	defer f.Close()
	model, err := tokenizer.Load(textfile.NewReader(f))
	if err != nil {
		return nil, usageErrorf("--tokenizer %s: %w; use --tokenize-url http://HOST:8000 to let a vLLM server "+
			"tokenize the text", t.tokenizer, err)
	}
	if addSpecialTokens {
		return model.Encode(text), nil
	}
	return model.EncodeBare(text), nil
}

// vllmURL returns the base URL of the vLLM server that --tokenize-url names.
func (t *textFlags) vllmURL() (string, error) {
	base, err := values.ParseRESTURL(t.tokenizeURL)
	return strings.TrimSuffix(strings.TrimSuffix(base, "/tokenize"), "/v1"), err // OpenAI clients use the /v1 URL
}

// tokenizeRemotely posts body to /tokenize on the vLLM server of --tokenize-url, and returns the token IDs.
func (t *textFlags) tokenizeRemotely(c *clientCommand, body map[string]any) ([]int64, error) {
	base, err := t.vllmURL()
	if err != nil {
		return nil, usageErrorf("--tokenize-url: %w", err)
	}
	vllm := restClient{http: http.DefaultClient, idleTimeout: c.idleTimeout()}
	response, err := vllm.send(c.Context(), base, restRequest{method: http.MethodPost, path: "/tokenize", body: body})
	if err != nil {
		return nil, fmt.Errorf("cannot tokenize the text at %s/tokenize: %w; "+
			"check --tokenize-url, or pass token IDs with --tokens", base, err)
	}
	got, err := decodeResponse[struct{ Tokens *[]int64 }](response, nil)
	if err != nil || got.Tokens == nil {
		return nil, fmt.Errorf("cannot tokenize the text at %s/tokenize: the response has no list of tokens; "+
			"check that --tokenize-url is a vLLM server", base)
	}
	return *got.Tokens, nil
}

// textInput is a parsed --text value. It has either token IDs or a request for the tokenizer.
type textInput struct {
	tokenids.Prompt
	request map[string]any // body for POST /tokenize
	warning string
}

// requestField matches a field that only a saved request or a dataset record has.
var requestField = regexp.MustCompile(`"(?:messages|prompt|conversations|role)"\s*:`)

// requestLookalike matches a part of a saved request in any syntax: JSON, also with escaped quotes, Python or YAML.
var requestLookalike = regexp.MustCompile(
	`["'](?:messages|prompt|prompt_token_ids|conversations|role)\\?["']\s*:|\bmessages\s*[:=][\s\[{-]+role:`)

// requestStart matches the start of a saved request or of a list of chat messages.
var requestStart = regexp.MustCompile(`^\[?\s*\{`)

// parseText parses plain text, a list of chat messages, or a saved OpenAI chat or completion request. Other request
// formats are rejected, because the engine would not tokenize their JSON text.
func parseText(text string) (in textInput, err error) {
	trimmed := strings.TrimSpace(text)
	object := trimmed
	if strings.HasPrefix(trimmed, "[") && tokenids.RequestFields(trimmed)["token_ids"] == nil {
		object = `{"messages":` + trimmed + "}"
	}
	fields := tokenids.RequestFields(object)
	if err := inlineExtraBody(fields); err != nil {
		return in, err
	}
	var messages []struct{ Role string }
	isChat := json.Unmarshal(fields["messages"], &messages) == nil && len(messages) > 0 && messages[0].Role != ""
	if format := unsupportedFormat(fields); format != "" {
		return in, fmt.Errorf("the input is %s, which cannot be tokenized as the engine would: "+
			"pass an OpenAI chat or completion request, or token IDs with --tokens", format)
	}
	isList := func(name string) bool { return len(fields[name]) > 0 && fields[name][0] == '[' }
	hasPrompt := fields["prompt"] != nil
	hasOtherTokenList := isList("token_ids") || isList("tokens") || isList("input_ids")
	switch {
	case isChat:
		in, err = parseChat(fields)
	case isList("prompt_token_ids"), hasOtherTokenList && !hasPrompt:
		in.Prompt, err = tokenids.ParsePrompt(text)
		return in, err
	case hasPrompt:
		in, err = parseCompletion(fields)
	default:
		return parsePlainText(text)
	}
	if err == nil {
		in.Attributes, err = tokenids.AttributesOfRequest(fields)
	}
	return in, err
}

// parsePlainText builds the /tokenize request for a text that is not a saved request. It rejects a series of requests
// and one that is invalid JSON, and warns about a text that resembles one.
func parsePlainText(text string) (textInput, error) {
	in := textInput{request: map[string]any{"prompt": text}}
	trimmed := strings.TrimSpace(text)
	startsLikeJSON := strings.HasPrefix(trimmed, "{") || strings.HasPrefix(trimmed, "[")
	if startsLikeJSON && continuesAfterRequest(trimmed) {
		return in, errors.New("the input has more than one request: pass one prompt at a time")
	}
	syntaxErr := json.Unmarshal([]byte(trimmed), new(json.RawMessage))
	if syntaxErr != nil && requestStart.MatchString(trimmed) && requestLookalike.MatchString(trimmed) {
		return in, fmt.Errorf(`the saved request is not valid JSON, which allows no trailing comma, comment or single `+
			`quotes: %w; if this is the prompt's own text, pass it as {"prompt": "..."}`, syntaxErr)
	}
	isJSON := startsLikeJSON && syntaxErr == nil
	if isJSON || requestLookalike.MatchString(trimmed) {
		in.warning = "--text looks like a saved request but is not one, so it is tokenized as plain text; a " +
			"saved request is the JSON body of a chat or completion, without comments or a Markdown fence"
	}
	return in, nil
}

// continuesAfterRequest reports whether text consists of a saved request in JSON and something more.
func continuesAfterRequest(text string) bool {
	var first json.RawMessage
	if json.NewDecoder(strings.NewReader(text)).Decode(&first) != nil {
		return false
	}
	return len(first) < len(text) && requestField.Match(first)
}

// inlineExtraBody moves the fields of "extra_body" to the top level, as the OpenAI SDK does when it sends a request.
func inlineExtraBody(fields map[string]json.RawMessage) error {
	var extra map[string]json.RawMessage
	if raw := fields["extra_body"]; raw != nil && json.Unmarshal(raw, &extra) != nil {
		return errors.New("extra_body is not a JSON object")
	}
	for name, value := range extra {
		if fields[name] == nil {
			fields[name] = value
		}
	}
	return nil
}

// unsupportedFormat names the format of a request or dataset record that vLLM's /tokenize does not accept. It returns
// "" for any other object.
func unsupportedFormat(fields map[string]json.RawMessage) string {
	has := func(name string) bool { return fields[name] != nil && string(fields[name]) != "null" }
	var list []map[string]json.RawMessage // empty unless "messages" is a list of objects
	_ = json.Unmarshal(fields["messages"], &list)
	firstHas := func(name string) bool { return len(list) > 0 && list[0][name] != nil }
	switch {
	case has("system") && (has("messages") || has("prompt")):
		return `a request with a top-level "system" prompt (Anthropic or Ollama format)`
	case has("conversations"), has("conversation"), firstHas("from"):
		return "a ShareGPT-style record"
	case firstHas("conversations"), firstHas("messages"), firstHas("prompt"):
		return "a list of requests or dataset records"
	case has("custom_id") && has("params"):
		return "a line of an Anthropic batch"
	case has("prompt"), has("messages"):
		return ""
	case has("model") && has("input"):
		return "a Responses or Embeddings API request"
	case has("inputs") && has("parameters"), has("text") && has("sampling_params"), has("model") && has("contents"):
		return "a TGI, SGLang or Gemini request"
	}
	return ""
}

var (
	// chatFields are the fields of a chat request that affect its tokens and that /tokenize accepts.
	chatFields = []string{
		"messages", "tools", "chat_template", "chat_template_kwargs", "add_generation_prompt", "continue_final_message",
		"add_special_tokens", "mm_processor_kwargs",
	}
	// templateFields are the fields of a chat request that vLLM passes to the chat template. /tokenize accepts them
	// only inside chat_template_kwargs.
	templateFields = []string{"documents", "reasoning_effort"}
	// mediaPart matches an image, audio or video part of a chat message.
	mediaPart = regexp.MustCompile(`"type"\s*:\s*"(?:input_)?(?:image|audio|video)\w*"`)
)

// parseChat builds the /tokenize request for a chat request.
func parseChat(fields map[string]json.RawMessage) (textInput, error) {
	in := textInput{request: map[string]any{}}
	for _, name := range chatFields {
		if value, ok := fields[name]; ok {
			in.request[name] = value
		}
	}
	var kwargs map[string]json.RawMessage
	if raw := fields["chat_template_kwargs"]; raw != nil && json.Unmarshal(raw, &kwargs) != nil {
		return in, errors.New("chat_template_kwargs is not a JSON object")
	}
	if kwargs == nil {
		kwargs = map[string]json.RawMessage{}
	}
	for _, name := range templateFields {
		if value := fields[name]; value != nil && string(value) != "null" {
			kwargs[name] = value
			in.request["chat_template_kwargs"] = kwargs
		}
	}
	if mediaPart.Match(fields["messages"]) {
		in.warning = "the chat has an image, audio or video; LMCache replaces its placeholder tokens before hashing, " +
			"so only the chunks before it can be found"
	}
	return in, nil
}

// errNotOnePrompt is the error for a saved completion request that has no prompt, or a batch of several.
var errNotOnePrompt = errors.New(`the request must have exactly one prompt: ` +
	`want a string or a list of token IDs in "prompt"`)

// parseCompletion returns the token IDs of a completion request, or builds the /tokenize request for its text.
func parseCompletion(fields map[string]json.RawMessage) (in textInput, err error) {
	// The prompt is a string, a list of strings, or token IDs.
	prompt := fields["prompt"]
	texts := []string{""}
	if prompt[0] == '"' {
		err = json.Unmarshal(prompt, &texts[0])
	} else if json.Unmarshal(prompt, &texts) != nil {
		in.Tokens, err = tokenids.OfJSON(prompt)
		if err == nil {
			return in, nil
		}
	}
	if err != nil || len(texts) != 1 { // a batch with one prompt is accepted
		return in, errNotOnePrompt
	}
	in.request = map[string]any{"prompt": texts[0]}
	if string(fields["add_special_tokens"]) == "false" {
		in.request["add_special_tokens"] = false
	}
	return in, nil
}
