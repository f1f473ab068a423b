package main

import (
	"errors"
	"fmt"
	"maps"
	"strings"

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
	body := map[string]any{"model_name": m.Name, "cache_salt": m.Salt, "token_ids": tokens}
	if m.World != 0 {
		body["world_size"] = m.World
	}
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
	const inferred = "; applies only to MP servers (default: the value in the prompt file; otherwise a lookup " +
		"searches all values, and a change applies to the only value under which the prompt is stored)"
	f.StringVar(&m.Name, "model", "", "model name, in LMCache or in requests according to the pod map"+inferred)
	f.StringVar(&m.Salt, "salt", "", "cache_salt that identifies the tenant"+inferred)
	f.Var(&m.Tags, "tag", "tag in the chunks' cache keys, such as lora=5b0c; repeatable; applies only to MP servers "+
		"(default: the tags in the prompt file, otherwise the base model with any revision and kv_dtype)")
	f.IntVar(&m.World, "ranks", 0, "number of ranks (world_size) of the engine"+inferred)
}

// flagSelector returns the selector that the flags alone specify.
func (r *remote) flagSelector() selector {
	changed := r.Flags().Changed
	return selector{mpModel: r.model, anyDeployment: true,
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
	stored := m.Tags
	if s.anyDeployment {
		stored = s.anyVariant(m).Tags
	}
	return (!s.hasName || m.Name == s.Name) && (!s.hasSalt || m.Salt == s.Salt) &&
		(!s.hasWorld || m.World == s.World) && (!s.hasTags || maps.Equal(stored, s.Tags))
}

// anyVariant returns m without the deployment tags that the selector does not name.
func (s selector) anyVariant(m mpModel) mpModel {
	m.Tags = maps.Clone(m.Tags)
	for _, name := range deploymentTags {
		if _, named := s.Tags[name]; !named {
			delete(m.Tags, name)
		}
	}
	return m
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
