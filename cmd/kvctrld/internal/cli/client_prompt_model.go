package cli

import (
	"fmt"
	"net/http"
	"slices"

	"github.com/spf13/cobra"
)

// A saved request names a LoRA adapter in the same field as a base model, and in-process engines report neither. If
// kvctrld took an adapter for a base model, it would act on the base model's chunks of the prompt. This file makes a
// command that destroys chunks find out which of the two is meant, and makes the others warn.

// addModelFlag adds --model.
func (c *clientCommand) addModelFlag() {
	c.Flags().StringVar(&c.modelFlags.Name, "model", "", "on an engine, confirms that a saved request names this base "+
		"model, rather than a LoRA adapter; on MP servers, the model name, in LMCache or in requests according to the "+
		"pod map"+inferredUsage)
}

// checkModelForEngines checks the model that a command for an in-process engine was given. readPrompt must have
// succeeded.
func (c *clientCommand) checkModelForEngines() error {
	switch {
	case c.prompt.Model == "" && c.Flags().Changed("model") && oneOf(c.Name(), "clear", "delete"):
		return usageErrorf("an engine cannot select chunks by model: omit --model, or name an adapter with --lora")
	case c.prompt.Model == "":
		warnIgnored(c.Command, "in-process engines do not report a model", "model")
	case c.Flags().Changed("model"):
		return nil
	case destroysChunks(c.Command) && c.selector.Tags[adapterTag] == "" && !c.prompt.ExactTags:
		return c.requireBaseModel(c.prompt.Model)
	}
	c.warnOfModelForEngines()
	return nil
}

// destroysChunks reports whether the command deletes or degrades a prompt's chunks, or exposes them to eviction.
func destroysChunks(cmd *cobra.Command) bool {
	if cmd.Name() == "move" {
		isCopy, _ := cmd.Flags().GetBool("copy")
		return !isCopy
	}
	return oneOf(cmd.Name(), "clear", "delete", "compress", "unpin")
}

// servedModel is an element of vLLM's GET /v1/models.
type servedModel struct {
	ID     string
	Root   string // the path
	Parent string // the base model of an adapter
}

// requireBaseModel returns an error unless the vLLM server of --tokenize-url lists name as a base model.
func (c *clientCommand) requireBaseModel(name string) error {
	var models []servedModel
	if base, err := c.text.vllmURL(); err == nil {
		vllm := restClient{http: http.DefaultClient, idleTimeout: c.idleTimeout()}
		list, _ := decodeResponse[struct{ Data []servedModel }](
			vllm.send(c.Context(), base, restRequest{method: http.MethodGet, path: "/v1/models"}))
		models = list.Data // Without the list, for example for lack of an API key, the user has to say.
	}
	i := slices.IndexFunc(models, func(m servedModel) bool { return m.ID == name })
	switch {
	case i < 0:
		return usageErrorf("the prompt file names the model %.200q, which may be a LoRA adapter with chunks of its "+
			"own: add --lora %.200[1]s=PATH if it is one, or --model %.200[1]s if it is a base model", name)
	case models[i].Parent != "":
		return usageErrorf("the prompt file names the model %.200q, which is a LoRA adapter: add --lora %.200[1]s=%s",
			name, models[i].Root)
	}
	return nil
}

// warnOfModelForEngines warns of a prompt file that names a model or a world size, because engines report neither.
func (c *clientCommand) warnOfModelForEngines() {
	hasModel := c.prompt.Model != "" && c.prompt.Model != c.adapter.name
	if !hasModel && c.prompt.WorldSize == 0 {
		return
	}
	advice := ""
	if hasModel && c.selector.Tags[adapterTag] == "" {
		advice = fmt.Sprintf("; if %.80q is a LoRA adapter, add --lora NAME=PATH", c.prompt.Model)
	}
	warnf(c.Command, "in-process engines do not report a model or world size, "+
		"so those fields of the prompt file are not checked for engines%s", advice)
}
