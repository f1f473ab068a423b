package cli

import (
	"net/http"
	"slices"

	"github.com/spf13/cobra"
)

// A saved request names a LoRA adapter in the same field as a base model, and in-process engines report neither. If
// kvctrld took an adapter for a base model, it would act on the base model's chunks of the prompt. This file makes a
// command that destroys chunks find out which of the two is meant, and makes the others warn unless vLLM says. It
// also finds the name under which MP servers store a model that requests call by a served name.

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
	case c.modelConflict != nil:
		return c.modelConflict
	case c.prompt.Model == "" && c.Flags().Changed("model") && oneOf(c.Name(), "clear", "delete"):
		return usageErrorf("an engine cannot select chunks by model: omit --model, or name an adapter with --lora")
	case c.prompt.Model == "":
		warnIgnored(c.Command, "in-process engines do not report a model", "model")
	case c.Flags().Changed("model"):
		return nil
	case c.selector.Tags[adapterTag] != "" || c.prompt.ExactTags:
	case destroysChunks(c.Command) || c.servedModel(c.prompt.Model).isAdapter():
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

func (m servedModel) isAdapter() bool { return m.Parent != "" }

func (m servedModel) errNeedsLoRA() error {
	return usageErrorf("the model %.200q is a LoRA adapter: add --lora %s", m.ID, shellWord(m.ID+"="+m.Root))
}

// servedModels returns the models of the vLLM server of --tokenize-url. Without that list, for example for lack of an
// API key, it returns nil, and the user has to say what a model is.
func (c *clientCommand) servedModels() []servedModel {
	if c.vllmModels != nil {
		return *c.vllmModels
	}
	c.vllmModels = new([]servedModel)
	if base, err := c.text.vllmURL(); err == nil {
		vllm := restClient{http: http.DefaultClient, idleTimeout: c.idleTimeout()}
		list, _ := decodeResponse[struct{ Data []servedModel }](
			vllm.send(c.Context(), base, restRequest{method: http.MethodGet, path: "/v1/models"}))
		*c.vllmModels = list.Data
	}
	return *c.vllmModels
}

// servedModel returns the element of servedModels with a name, or the zero value.
func (c *clientCommand) servedModel(name string) servedModel {
	for _, m := range c.servedModels() {
		if m.ID == name {
			return m
		}
	}
	return servedModel{}
}

// requireBaseModel returns an error unless the vLLM server of --tokenize-url lists name as a base model.
func (c *clientCommand) requireBaseModel(name string) error {
	switch m := c.servedModel(name); {
	case m.ID == "":
		return usageErrorf("the prompt file names the model %.200q, which may be a LoRA adapter with chunks of its "+
			"own: add --lora %.200[2]s=PATH if it is one, or --model %.200[2]s if it is a base model",
			name, shellWord(name))
	case m.isAdapter():
		return m.errNeedsLoRA()
	}
	return nil
}

// warnOfModelForEngines warns of a prompt file that names a model or a world size, because engines report neither. A
// base model that vLLM confirms needs no warning.
func (c *clientCommand) warnOfModelForEngines() {
	const unchecked = "in-process engines do not report a model or world size, so those fields of the prompt file " +
		"are not checked for engines"
	name := c.prompt.Model
	if name == "" || name == c.adapter.name {
		if c.prompt.WorldSize != 0 {
			warnf(c.Command, unchecked)
		}
		return
	}
	hasAdapter := c.selector.Tags[adapterTag] != ""
	switch m := c.servedModel(name); {
	case m.isAdapter() && !hasAdapter:
		warnf(c.Command, "%v", m.errNeedsLoRA())
	case m.ID != "" && c.prompt.WorldSize == 0:
	case m.ID == "" && len(c.servedModels()) > 0:
		warnf(c.Command, "the server at --tokenize-url does not serve the model %.80q, so the tokens may differ", name)
	case m.ID != "" || hasAdapter:
		warnf(c.Command, unchecked)
	default:
		warnf(c.Command, unchecked+"; if %.80q is a LoRA adapter, add --lora NAME=PATH", name)
	}
}

// resolveServedName gives the selector the name under which MP servers store its model, if the pod map does not
// translate it. That is the model's path at --tokenize-url, or --model beside a prompt file's served name. readPrompt
// must have succeeded.
func (c *clientCommand) resolveServedName() error {
	if c.isNameResolved || !c.selector.hasName || c.modelConflict == nil && c.text.tokenizeURL == "" {
		return nil
	}
	list, err := c.listModels()
	if err != nil {
		return c.modelConflict // The command's own request reports the error.
	}
	storedAs := func(name string) []modelSelector {
		named := c.selector
		named.Name = name
		return slices.DeleteFunc(named.withStoredNames(list.Models), func(s modelSelector) bool {
			return !slices.ContainsFunc(list.Models, func(m storedModel) bool { return m.Name == s.Name })
		})
	}
	name := c.selector.Name
	if c.modelConflict != nil {
		name = c.prompt.Model
	}
	switch stored := storedAs(name); {
	case len(stored) > 0 && c.modelConflict != nil:
		i := slices.IndexFunc(stored, func(s modelSelector) bool { return s.Name == c.selector.Name })
		if i < 0 {
			return c.modelConflict
		}
		c.selector = stored[i]
	case len(stored) > 0:
	case c.servedModel(name).isAdapter() && c.selector.Tags[adapterTag] == "":
		return c.servedModel(name).errNeedsLoRA()
	case c.modelConflict == nil:
		served := c.servedModel(name)
		if served.isAdapter() {
			served = c.servedModel(served.Parent)
		}
		if served.Root != "" && (len(list.Models) == 0 || len(storedAs(served.Root)) > 0) {
			c.selector.Name = served.Root
		}
	}
	c.modelConflict = nil
	c.isNameResolved = true
	return nil
}
