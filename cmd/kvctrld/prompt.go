package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/internal/prompt/tokenids"
)

// maxPromptFileBytes is the size limit for a file with token IDs.
const maxPromptFileBytes = 64 << 20

// takesPrompt adds --tokens, and its alias --prompt.
func (r *remote) takesPrompt() {
	r.Flags().SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if name == "prompt" {
			name = "tokens"
		}
		return pflag.NormalizedName(name)
	})
	r.Flags().StringVar(&r.prompt, "tokens", "", "token IDs of the prompt: a list (1,2,3), a range (0..1023), @FILE, "+
		"or - for standard input. If the input is a JSON request body, the command also reads the model, cache "+
		"salt, tags and world size from the request")
}

// readPrompt returns the token IDs from --tokens or --text. It merges the attributes of a prompt file into r.selector,
// and rejects a file that contradicts the command line. The input is read only once.
func (r *remote) readPrompt() ([]int64, error) {
	if r.loaded != nil {
		return r.loaded.Tokens, nil
	}
	p, err := r.parsePromptFlags()
	if err != nil {
		return nil, err
	}
	if err := checkTruncation(p); err != nil {
		return nil, err
	}
	if r.selector, err = r.flagSelector().merge(p.Attributes); err != nil {
		return nil, err
	}
	if err := r.checkSavedOptions(p.Options); err != nil {
		return nil, err
	}
	r.loaded = &p
	return p.Tokens, nil
}

// parsePromptFlags reads the prompt from whichever of --tokens and --text is set.
func (r *remote) parsePromptFlags() (tokenids.Prompt, error) {
	hasText, hasTokenizer := r.Flags().Changed("text"), r.text.tokenizer != "" || r.text.tokenizeURL != ""
	switch {
	case hasText && !hasTokenizer:
		return tokenids.Prompt{}, misuse("--text needs --tokenizer FILE or --tokenize-url URL")
	case hasTokenizer && !hasText:
		return tokenids.Prompt{}, misuse("--tokenizer and --tokenize-url need --text")
	case hasText:
		return r.text.read(r)
	}
	p, err := parsePromptArg(r.prompt, r.InOrStdin())
	if err != nil {
		return p, misuse("--tokens: %w", err)
	}
	return p, nil
}

// parsePromptArg parses "1,2,3", a range such as "0..1023", "@FILE", or "-" for standard input. Package tokenids lists
// the file formats.
func parsePromptArg(arg string, stdin io.Reader) (p tokenids.Prompt, err error) {
	text, err := readInput(arg, stdin, maxPromptFileBytes)
	if err != nil {
		return p, err
	}
	if strings.TrimSpace(text) == "" && arg != "" {
		return p, errors.New("the input is empty")
	}
	p, err = tokenids.ParsePrompt(text)
	if err != nil && fileExists(arg) {
		return p, fmt.Errorf("%w; to read the file, write @%s", err, arg)
	}
	if len(p.Tokens) > tokenids.Most {
		return p, fmt.Errorf("the prompt has more than %d tokens", tokenids.Most)
	}
	return p, err
}

func fileExists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// checkTruncation rejects a prompt that the engine would truncate. Which end vLLM keeps depends on its version.
func checkTruncation(p tokenids.Prompt) error {
	if p.MaxTokens > 0 && len(p.Tokens) > p.MaxTokens {
		return misuse("the prompt file sets truncate_prompt_tokens to %d, but the prompt has %d tokens: "+
			"pass the token IDs that remain after truncation", p.MaxTokens, len(p.Tokens))
	}
	return nil
}

// savedOptions maps the options in a saved request to the flags that set them. Ignoring one of these options would
// delete more, or pin for longer, than the saved request does.
var savedOptions = []struct{ field, flag string }{
	{"tier", "tier"}, {"keep_source", "copy"}, {"should_copy", "copy"}, {"copy", "copy"}, {"ttl_seconds", "ttl"},
}

// checkSavedOptions rejects a saved request whose options differ from the flags of this command.
func (r *remote) checkSavedOptions(fields map[string]json.RawMessage) error {
	for _, option := range savedOptions {
		flag, saved := r.Flags().Lookup(option.flag), strings.Trim(string(fields[option.field]), `"`)
		if flag == nil || saved == "" || saved == "null" {
			continue
		}
		parse := kinds[flag.Value.Type()].read
		savedValue, _ := parse(strings.ToLower(saved))
		flagValue, _ := parse(strings.ToLower(flag.Value.String()))
		if savedValue != flagValue {
			return misuse("the prompt file sets %s to %.60s, but --%s is %s: pass --%[3]s=%.60[2]s, "+
				"or remove the field from the file", option.field, saved, flag.Name, flag.Value)
		}
	}
	return nil
}

// checkPromptForEngines rejects a prompt file that selects a tenant or an adapter, because LMCache's in-process
// protocol identifies chunks by their tokens alone. An engine serves one model, so a model name only causes a warning.
func (r *remote) checkPromptForEngines() error {
	if r.loaded == nil {
		return nil
	}
	if what := tenantAttribute(r.loaded.Attributes); what != "" {
		return misuse("the prompt file has %s, but in-process engines identify chunks by token IDs only; "+
			"remove that field to use the tokens alone", what)
	}
	if r.loaded.Model != "" || r.loaded.WorldSize != 0 {
		warnf(r.Command, "in-process engines do not report a model or world size, "+
			"so those fields of the prompt file are not checked for engines")
	}
	return nil
}

// tenantAttribute describes the cache salt, tags or adapter of a prompt file. It returns "" if the file has none.
func tenantAttribute(a tokenids.Attributes) string {
	switch {
	case a.Salt != nil && *a.Salt != "":
		return fmt.Sprintf("cache_salt %q", *a.Salt)
	case len(a.Tags) > 0:
		return "tags (" + tags(a.Tags).join() + ")"
	case a.Adapter != "":
		return fmt.Sprintf("a LoRA adapter (%.80s)", a.Adapter)
	}
	return ""
}

// queryPrompt runs a read-only query about the prompt on each plane that can answer it. Only MP servers can answer for
// a tenant or an adapter.
func (r *remote) queryPrompt(engines, servers func() error) error {
	checkedEngines := func() error {
		if err := r.checkPromptForEngines(); err != nil {
			return err
		}
		return engines()
	}
	if len(r.flagSelector().fields()) > 0 {
		return servers()
	}
	if tenantAttribute(r.loaded.Attributes) == "" {
		return r.both(checkedEngines, servers)
	}
	if err := r.look(); err != nil {
		return err
	}
	if s := r.good[0]; s.Plane != "" && (s.Ports.Servers == 0 || s.Servers == 0 && s.Workers > 0) {
		return r.checkPromptForEngines()
	}
	return servers()
}
