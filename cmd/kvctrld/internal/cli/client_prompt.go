package cli

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/tokenids"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file reads the LLM prompt of a command from --tokens, and checks the attributes of a prompt file.

// maxPromptFileBytes is the size limit for a file with token IDs.
const maxPromptFileBytes = 64 << 20

// addTokensFlag adds --tokens, and its alias --prompt.
func (c *clientCommand) addTokensFlag() {
	c.Flags().SetNormalizeFunc(func(_ *pflag.FlagSet, name string) pflag.NormalizedName {
		if name == "prompt" {
			name = "tokens"
		}
		return pflag.NormalizedName(name)
	})
	c.Flags().StringVar(&c.tokensArg, "tokens", "",
		"token IDs of the prompt: a list (1,2,3), a range (0..1023), @FILE, "+
			"or - for standard input. If the input is a JSON request body, the command also reads the model, cache "+
			"salt, tags, adapter and world size from the request")
}

// hasPrompt reports whether --tokens or --text is given.
func (c *clientCommand) hasPrompt() bool { return c.tokensArg != "" || c.Flags().Changed("text") }

// readPrompt returns the token IDs from --tokens or --text. It merges the attributes of a prompt file into c.selector,
// and rejects a file that contradicts the command line. The input is read only once.
func (c *clientCommand) readPrompt() ([]int64, error) {
	if c.prompt != nil {
		return c.prompt.Tokens, nil
	}
	prompt, err := c.parsePromptFlags()
	if err != nil {
		return nil, err
	}
	if err := checkTruncation(prompt); err != nil {
		return nil, err
	}
	c.selector, err = c.selectorWith(prompt.Attributes)
	if err != nil {
		return nil, err
	}
	if err := c.checkScopeSpelling(prompt.Attributes); err != nil {
		return nil, err
	}
	if err := c.checkSavedOptions(prompt.Options); err != nil {
		return nil, err
	}
	c.prompt = &prompt
	return prompt.Tokens, nil
}

// parsePromptFlags reads the prompt from whichever of --tokens and --text is set.
func (c *clientCommand) parsePromptFlags() (tokenids.Prompt, error) {
	hasText := c.Flags().Changed("text")
	hasTokenizer := c.text.tokenizer != "" || c.text.tokenizeURL != ""
	switch {
	case hasText && !hasTokenizer:
		return tokenids.Prompt{}, usageErrorf("--text needs --tokenizer FILE or --tokenize-url URL")
	case hasTokenizer && !hasText:
		return tokenids.Prompt{}, usageErrorf("--tokenizer and --tokenize-url need --text")
	case hasText:
		return c.text.readPrompt(c)
	}
	prompt, err := readPromptArg(c.Command, c.tokensArg)
	if err != nil {
		return prompt, usageErrorf("--tokens: %w", err)
	}
	return prompt, nil
}

// readPromptArg parses a command's argument with parsePromptArg. If it may hold several prompts, that is an error for a
// command that destroys chunks, and a warning for the others.
func readPromptArg(cmd *cobra.Command, arg string) (tokenids.Prompt, error) {
	prompt, err := parsePromptArg(arg, cmd.InOrStdin())
	if err != nil || prompt.JoinedRows == 0 {
		return prompt, err
	}
	if destroysChunks(cmd) {
		return prompt, fmt.Errorf("the input has %d rows, which may be separate prompts: pass one row at a time, or "+
			"end each line with a comma if they are one prompt", prompt.JoinedRows)
	}
	warnf(cmd, "the %d rows of the input were joined into one prompt of %d tokens; if each row is a prompt, "+
		"pass one at a time", prompt.JoinedRows, len(prompt.Tokens))
	return prompt, nil
}

// parsePromptArg parses "1,2,3", a range such as "0..1023", "@FILE", or "-" for standard input. Package tokenids lists
// the file formats.
func parsePromptArg(arg string, stdin io.Reader) (prompt tokenids.Prompt, err error) {
	text, err := values.ReadInput(arg, stdin, maxPromptFileBytes)
	if err != nil {
		return prompt, err
	}
	if strings.TrimSpace(text) == "" && arg != "" {
		return prompt, errors.New("the input is empty")
	}
	prompt, err = tokenids.ParsePrompt(text)
	if err != nil && fileExists(arg) {
		return prompt, fmt.Errorf("%w; to read the file, write @%s", err, arg)
	}
	if err != nil && promptFileName.MatchString(arg) {
		return prompt, fmt.Errorf("%w; to read a file, write @%s", err, arg)
	}
	if len(prompt.Tokens) > tokenids.MaxTokens {
		return prompt, fmt.Errorf("the prompt has more than %d tokens", tokenids.MaxTokens)
	}
	return prompt, err
}

// promptFileName matches an argument that looks like the name of a prompt file without the @.
var promptFileName = regexp.MustCompile(`(?i)^[^@]\S*\.(jsonl?|txt|csv|log)$`)

// fileExists reports whether path names an existing file or directory.
func fileExists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// checkTruncation rejects a prompt that the engine would truncate. Which end vLLM keeps depends on its version.
func checkTruncation(prompt tokenids.Prompt) error {
	if prompt.MaxTokens > 0 && len(prompt.Tokens) > prompt.MaxTokens {
		return usageErrorf("the prompt file sets truncate_prompt_tokens to %d, but the prompt has %d tokens: "+
			"pass the token IDs that remain after truncation", prompt.MaxTokens, len(prompt.Tokens))
	}
	return nil
}

// savedOptions maps the options in a saved request to the flags that set them. Ignoring one of these options would
// delete more, or pin for longer, than the saved request does.
var savedOptions = []struct{ field, flag string }{
	{field: "tier", flag: "tier"},
	{field: "keep_source", flag: "copy"},
	{field: "should_copy", flag: "copy"},
	{field: "copy", flag: "copy"},
	{field: "ttl_seconds", flag: "ttl"},
}

// checkSavedOptions rejects a saved request whose options differ from the flags of this command.
func (c *clientCommand) checkSavedOptions(fields map[string]json.RawMessage) error {
	for _, option := range savedOptions {
		flag := c.Flags().Lookup(option.flag)
		saved := strings.Trim(string(fields[option.field]), `"`)
		if flag == nil || saved == "" || saved == "null" {
			continue
		}
		parse := values.Types[flag.Value.Type()].Parse
		savedValue, _ := parse(strings.ToLower(saved))
		flagValue, _ := parse(strings.ToLower(flag.Value.String()))
		if savedValue != flagValue {
			return usageErrorf("the prompt file sets %s to %.60s, but --%s is %s: pass --%[3]s=%.60[2]s, "+
				"or remove the field from the file", option.field, saved, flag.Name, flag.Value)
		}
	}
	return nil
}

// runPromptQuery runs a read-only query about the prompt on each plane that can serve it. If the flags select a model
// or a world size, only MP servers can. readPrompt must have succeeded.
func (c *clientCommand) runPromptQuery(engines, queryServers func() error) error {
	servers := func() error {
		if err := c.resolveServedName(); err != nil {
			return err
		}
		return queryServers()
	}
	if flags := c.flagSelector(); flags.hasName || flags.hasWorldSize {
		err := servers()
		if errors.Is(err, errNoCoordinator) && c.servesOnlyEngines() {
			return errors.New("in-process engines do not report a model or world size; omit --model and --ranks")
		}
		return err
	}
	checkedEngines := func() error {
		c.warnOfModelForEngines()
		return engines()
	}
	if err := c.connect(); err != nil {
		return err
	}
	// Scripts rely on the MP servers' result at the top level of a scoped query, whichever port they address.
	status := c.preferredReplica()
	hasOnlyEngines := status.Ports.Servers == 0 || (status.Servers == 0 && status.Workers > 0)
	if c.jsonOutput && c.hasScope() && status.reportsPlane() && !hasOnlyEngines {
		return c.printPlanesAsJSON(servers, checkedEngines, replica.Engines, status.Workers > 0)
	}
	return c.runOnActivePlanes(checkedEngines, servers)
}
