package main

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/prompt/tokenids"
)

// On MP servers, the same tokens have separate chunks for each model, tenant, set of tags and world size. This file
// decides which of them a command applies to, from the flags and from the prompt file.

// mpModel is one combination of model, tenant, tags and world size.
type mpModel struct {
	Name  string `json:"model_name"`
	Salt  string `json:"cache_salt"`
	Tags  tags   `json:"tags"`
	World int    `json:"world_size"`
}

// String returns the flags that select m.
func (m mpModel) String() string {
	text := fmt.Sprintf("--model %s --ranks %d", m.Name, m.World)
	if m.Salt != "" {
		text += " --salt " + m.Salt
	}
	return text + m.Tags.list(" --tag ")
}

// prompt returns the request body that identifies the chunks of a prompt.
func (m mpModel) prompt(tokens []int64) map[string]any {
	body := map[string]any{"model_name": m.Name, "cache_salt": m.Salt, "world_size": m.World, "token_ids": tokens}
	if len(m.Tags) > 0 {
		body["tags"] = m.Tags
	}
	return body
}

// tags are the tags of a cache key, such as lora. A *tags is also the value of the repeatable --tag flag.
type tags map[string]string

// list formats the tags as name=value, sorted by name, with a prefix before each.
func (t tags) list(prefix string) string {
	var b strings.Builder
	for _, name := range sortedKeys(t) {
		b.WriteString(prefix + name + "=" + t[name])
	}
	return b.String()
}

// join formats the tags as name=value, separated by spaces.
func (t tags) join() string { return strings.TrimPrefix(t.list(" "), " ") }

func (t *tags) String() string { return t.join() }

func (t *tags) Type() string { return "name=value" }

func (t *tags) Set(s string) error {
	name, value, ok := strings.Cut(s, "=")
	if !ok || name == "" {
		return errors.New("want name=value")
	}
	if *t == nil {
		*t = tags{}
	}
	(*t)[name] = value
	return nil
}

// adapterTag is the tag that holds the hash of a LoRA adapter.
const adapterTag = "lora"

// deploymentTags are set by an engine's configuration, so a saved inference request does not mention them.
var deploymentTags = []string{"revision", "kv_dtype"}

// selector is a partly specified mpModel. A field that is not set matches any value.
type selector struct {
	mpModel
	hasName, hasSalt, hasTags, hasWorld bool

	anyDeployment bool // deploymentTags that are not in Tags match any value
}

// takesModel adds the flags that select a model, tenant, tags and world size.
func (r *remote) takesModel() {
	f, m := r.Flags(), &r.model
	f.StringVar(&m.Name, "model", "",
		"model name; applies only to MP servers (default: the value in the prompt file, otherwise all stored models)")
	f.StringVar(&m.Salt, "salt", "", "cache_salt that identifies the tenant; applies only to MP servers (default: "+
		"the value in the prompt file, otherwise all tenants)")
	f.Var(&m.Tags, "tag", "tag in the chunks' cache keys, such as lora=5b0c; repeatable; applies only to MP servers "+
		"(default: the tags in the prompt file, otherwise none, which selects the base model)")
	f.IntVar(&m.World, "ranks", 0, "number of ranks (world_size) of the engine; applies only to MP servers (default: "+
		"the value in the prompt file, otherwise all world sizes)")
}

// flagSelector returns the selector that the flags alone specify.
func (r *remote) flagSelector() selector {
	changed := r.Flags().Changed
	return selector{mpModel: r.model,
		hasName: changed("model"), hasSalt: changed("salt"), hasTags: changed("tag"), hasWorld: changed("ranks")}
}

// merge adds the attributes of a prompt file to a selector from flags. Flags can add what the file leaves open, but a
// flag that contradicts the file is an error.
func (s selector) merge(file tokenids.Attributes) (selector, error) {
	conflict := func(field string, inFile any, flag string, inFlag any) (selector, error) {
		return s, misuse("the prompt file has %s %#v, but --%s is %#v: remove the flag or the field",
			field, inFile, flag, inFlag)
	}
	if file.Model != "" {
		if s.hasName && s.Name != file.Model {
			return conflict("model", file.Model, "model", s.Name)
		}
		s.Name, s.hasName = file.Model, true
	}
	if file.WorldSize != 0 {
		if s.hasWorld && s.World != file.WorldSize {
			return conflict("world_size", file.WorldSize, "ranks", s.World)
		}
		s.World, s.hasWorld = file.WorldSize, true
	}
	if file.Salt != nil {
		if s.hasSalt && s.Salt != *file.Salt {
			return conflict("cache_salt", *file.Salt, "salt", s.Salt)
		}
		s.Salt = *file.Salt
	}
	s.hasSalt = s.hasSalt || file.Salt != nil || file.ImpliesNoSalt

	merged := tags{}
	maps.Copy(merged, file.Tags)
	for name, value := range s.Tags {
		if inFile, ok := file.Tags[name]; ok && inFile != value || !ok && file.ExactTags {
			return conflict("tags", "{"+tags(file.Tags).join()+"}", "tag", s.Tags.join())
		}
		merged[name] = value
	}
	if file.Adapter != "" && merged[adapterTag] == "" {
		return s, misuse("the prompt file names a LoRA adapter (%.80s), but MP servers identify adapters by a hash: "+
			"add --tag lora=HASH (kvctrld diagnose without the adapter field shows the stored hashes)", file.Adapter)
	}
	if len(file.Tags) > 0 || file.ExactTags || file.ImpliesNoTags {
		s.anyDeployment = !file.ExactTags
		s.Tags, s.hasTags = merged, true
	}
	return s, nil
}

// matches reports whether the selector includes a stored model.
func (s selector) matches(m mpModel) bool {
	stored := maps.Clone(m.Tags)
	for _, name := range deploymentTags {
		if _, named := s.Tags[name]; s.anyDeployment && !named {
			delete(stored, name)
		}
	}
	return (!s.hasName || m.Name == s.Name) && (!s.hasSalt || m.Salt == s.Salt) &&
		(!s.hasWorld || m.World == s.World) && (!s.hasTags || maps.Equal(stored, s.Tags))
}

// fields returns the request fields that the selector specifies.
func (s selector) fields() map[string]any {
	fields := map[string]any{}
	if s.hasName {
		fields["model_name"] = s.Name
	}
	if s.hasSalt {
		fields["cache_salt"] = s.Salt
	}
	if len(s.Tags) > 0 {
		fields["tags"] = s.Tags
	}
	if s.hasWorld {
		fields["world_size"] = s.World
	}
	return fields
}

// String lists the values that the selector specifies.
func (s selector) String() string {
	var parts []string
	if s.hasName {
		parts = append(parts, fmt.Sprintf("model %q", s.Name))
	}
	if s.hasWorld {
		parts = append(parts, fmt.Sprintf("world_size %d", s.World))
	}
	if s.hasSalt {
		parts = append(parts, fmt.Sprintf("cache_salt %q", s.Salt))
	}
	if s.hasTags {
		parts = append(parts, "tags {"+s.Tags.join()+"}")
	}
	return strings.Join(parts, ", ")
}

// models returns the models that the flags and the prompt file select, and the stored models that they exclude. A
// selector with a model name and a world size is complete, and is returned even if nothing is stored for it.
func (r *remote) models() (selected, excluded []mpModel, err error) {
	if _, err := r.readPrompt(); err != nil {
		return nil, nil, err
	}
	s := r.selector
	if s.hasName && s.hasWorld {
		return []mpModel{s.mpModel}, nil, nil
	}
	v, err := into[struct{ Models []mpModel }](r.get(replica.Servers, "/directory/models"))
	for _, m := range v.Models {
		if s.matches(m) {
			selected = append(selected, m)
		} else {
			excluded = append(excluded, m)
		}
	}
	return selected, excluded, err
}

// oneModel returns the single model that a write applies to. Unless tags are specified, a base model takes precedence
// over its adapters.
func (r *remote) oneModel() (mpModel, error) {
	selected, excluded, err := r.models()
	if err != nil {
		return mpModel{}, err
	}
	base := slices.DeleteFunc(slices.Clone(selected), func(m mpModel) bool { return len(m.Tags) > 0 })
	if len(base) > 0 {
		selected = base
	}
	switch {
	case len(selected) == 1:
		return selected[0], nil
	case len(selected) > 1:
		return mpModel{}, withModelList(selected,
			"%d combinations of model and tenant have stored chunks; select one with these flags:", len(selected))
	case len(excluded) > 0:
		return mpModel{}, withModelList(excluded, "no chunks are stored for %s; "+
			"pass both --model and --ranks to use it anyway. Chunks are stored for:", r.selector)
	}
	return mpModel{}, misuse("no chunks are stored yet, so the model cannot be inferred: pass --model and --ranks")
}

// maxListedModels is the number of models that an error message lists.
const maxListedModels = 5

// withModelList returns a usage error that lists models below its first line.
func withModelList(models []mpModel, format string, args ...any) error {
	lines := []error{misuse(format, args...)}
	for _, m := range models[:min(len(models), maxListedModels)] {
		lines = append(lines, fmt.Errorf("  %s", m))
	}
	if more := len(models) - maxListedModels; more > 0 {
		lines = append(lines, fmt.Errorf("  and %d more", more))
	}
	return errors.Join(lines...)
}
