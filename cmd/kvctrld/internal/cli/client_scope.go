package cli

import (
	"errors"
	"maps"
	"regexp"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/tokenids"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// This file has the flags for a prompt's scope: its tenant, its tags and its LoRA adapter. They apply to both planes.

// addScopeFlags adds --salt, --tag and --lora. The command gets --tenant from addTenantFlag.
func (c *clientCommand) addScopeFlags() {
	flags := c.Flags()
	flags.StringVar(&c.modelFlags.Salt, "salt", "", "cache_salt that identifies the tenant (default: the value in "+
		"the prompt file, otherwise none on engines; on MP servers, a lookup searches all tenants, and a change "+
		"applies to the only one that has the prompt)")
	must(flags.SetAnnotation("salt", emptyIsValid, []string{"true"})) // It selects the requests without a salt.
	flags.Var(&c.modelFlags.Tags, "tag", "tag of the request, such as app=chat for lmcache.tag.app; repeatable "+
		"(default: the tags in the prompt file, otherwise none; on MP servers, any revision and kv_dtype)")
	flags.Var(&c.adapter, "lora", "LoRA adapter, exactly as in vLLM's --lora-modules, such as sql=/adapters/sql "+
		"(default: lora_name and lora_path in the prompt file, otherwise the base model)")
}

// loraAdapter is the pflag.Value of --lora.
type loraAdapter struct{ name, path string }

func (a *loraAdapter) Type() string { return "name=path" }

func (a *loraAdapter) String() string {
	if a.name == "" {
		return ""
	}
	return a.name + "=" + a.path
}

func (a *loraAdapter) Set(text string) error {
	name, path, _ := strings.Cut(text, "=")
	if name == "" || path == "" {
		return errors.New("want name=path, as in vLLM's --lora-modules; vLLM's /v1/models shows the path as root")
	}
	a.name, a.path = name, path
	return nil
}

// selectorWith returns the selector that the flags and a prompt file specify together.
func (c *clientCommand) selectorWith(file tokenids.Attributes) (modelSelector, error) {
	s := c.flagSelector()
	a := c.adapter
	if s.hasName && file.Model != "" && file.Model != s.Name && file.Model != a.name {
		c.modelConflict = errContradicts("model", file.Model, "model", s.Name)
		file.Model = ""
	}
	if a.name == "" {
		return s.merge(file)
	}
	hasOtherName := file.AdapterName != "" && file.AdapterName != a.name
	hasOtherPath := file.AdapterPath != "" && file.AdapterPath != a.path
	if hasOtherName || hasOtherPath {
		return s, usageErrorf("the prompt file names another LoRA adapter than --lora %s: remove the flag or the field",
			&a)
	}
	if file.Model == a.name { // A request for an adapter names it as its model.
		file.Model = ""
	}
	tags, err := promptscope.WithAdapter(maps.Clone(s.Tags), a.name, a.path)
	if err != nil {
		return s, usageErrorf("--lora and --tag %s name different adapters: remove one of them", adapterTag)
	}
	s.Tags = tags
	s.hasTags = true
	return s.merge(file)
}

// joinedTags matches the value of a --tag that was probably meant as several tags, as in app=chat,user=7.
var joinedTags = regexp.MustCompile(`,\s*[\w.-]+=`)

// checkScopeSpelling rejects a prompt file that names a part of the scope only in a field that is not read. A lookup or
// diagnosis changes nothing, so it gets a warning instead. c.selector must be set.
func (c *clientCommand) checkScopeSpelling(file tokenids.Attributes) error {
	for name, value := range c.modelFlags.Tags {
		if joinedTags.MatchString(value) {
			warnf(c.Command, "using %q as the value of the tag %q; to give several tags, repeat --tag", value, name)
		}
	}
	for _, field := range file.Unread {
		var isGiven bool
		var remedy string
		switch promptscope.PartNamedBy(field) {
		case promptscope.Tenant:
			isGiven = c.Flags().Changed("salt") || file.Salt != nil
			remedy = "write cache_salt, or pass --tenant"
		case promptscope.Tags:
			isGiven = c.Flags().Changed("tag") || len(file.Tags) > 0
			remedy = `write "tags": {...}, or pass --tag`
		case promptscope.Adapter:
			isGiven = c.selector.Tags[adapterTag] != ""
			remedy = "write lora_name and lora_path, or pass --lora"
		}
		if isGiven {
			continue
		}
		err := usageErrorf("the field %.80q of the prompt file does not select a scope: %s", field, remedy)
		if c.Name() != "lookup" && c.Name() != "diagnose" {
			return err
		}
		warnf(c.Command, "%v", err)
	}
	return nil
}

// hasScope reports whether the flags or the prompt file name a tenant, tags or an adapter.
func (c *clientCommand) hasScope() bool {
	return c.Flags().Changed("salt") || c.selector.Salt != "" || len(c.selector.Tags) > 0
}

// addScope adds the prompt's scope to the body of a request for in-process engines. readPrompt must have succeeded.
func (c *clientCommand) addScope(body map[string]any) {
	if c.selector.Salt != "" {
		body["cache_salt"] = c.selector.Salt
	}
	if len(c.selector.Tags) > 0 {
		body["tags"] = c.selector.Tags
	}
}
