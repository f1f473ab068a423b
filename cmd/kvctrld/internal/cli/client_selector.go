package cli

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/tokenids"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
)

// On MP servers, the same tokens have separate chunks for each model, tenant, set of tags and world size. This file
// decides which of them a command applies to, from the flags and from the prompt file.

// modelIdentity is the combination of model, tenant, tags and world size under which MP servers store chunks. Together
// with a prompt's token IDs, it determines the cache keys.
type modelIdentity struct {
	Name      string `json:"model_name"`
	Salt      string `json:"cache_salt"` // identifies the tenant; "" for requests without a salt
	Tags      tagSet `json:"tags"`
	WorldSize int    `json:"world_size"` // number of ranks; 0 if unspecified
}

// String returns the flags that select m, quoted for a shell.
func (m modelIdentity) String() string {
	var words []string
	if m.Name != "" {
		words = append(words, "--model", shellWord(m.Name))
	}
	if m.WorldSize != 0 {
		words = append(words, "--ranks", strconv.Itoa(m.WorldSize))
	}
	if m.Salt != "" {
		words = append(words, "--salt", shellWord(m.Salt))
	}
	for _, name := range slices.Sorted(maps.Keys(m.Tags)) {
		words = append(words, "--tag", shellWord(name+"="+m.Tags[name]))
	}
	return strings.Join(words, " ")
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// shellWord quotes text if a shell would split or expand it.
func shellWord(text string) string {
	if plainWord.MatchString(text) {
		return text
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// requestBody returns the request body that identifies the chunks of a prompt.
func (m modelIdentity) requestBody(tokens []int64) map[string]any {
	body := map[string]any{"model_name": m.Name, "cache_salt": m.Salt, "token_ids": tokens}
	if m.WorldSize != 0 {
		body["world_size"] = m.WorldSize
	}
	if len(m.Tags) > 0 {
		body["tags"] = m.Tags
	}
	return body
}

// tagSet maps the names of a cache key's tags, such as lora, to their values. *tagSet implements pflag.Value for the
// repeatable --tag flag.
type tagSet map[string]string

// formatWithPrefix formats the tags as name=value, sorted by name, with a prefix before each.
func (t tagSet) formatWithPrefix(prefix string) string {
	var b strings.Builder
	for _, name := range slices.Sorted(maps.Keys(t)) {
		b.WriteString(prefix + name + "=" + t[name])
	}
	return b.String()
}

// join formats the tags as name=value, separated by spaces.
func (t tagSet) join() string { return strings.TrimPrefix(t.formatWithPrefix(" "), " ") }

// String implements pflag.Value.
func (t *tagSet) String() string { return t.join() }

// Type implements pflag.Value. The result is the placeholder in the help text.
func (t *tagSet) Type() string { return "name=value" }

// Set adds one tag of the form name=value.
func (t *tagSet) Set(s string) error {
	name, value, ok := strings.Cut(s, "=")
	if !ok || name == "" {
		return errors.New("want name=value")
	}
	if bare, ok := strings.CutPrefix(s, promptscope.TagPrefix); ok {
		return fmt.Errorf("want the name without its prefix, as in --tag %s", bare)
	}
	if *t == nil {
		*t = tagSet{}
	}
	(*t)[name] = value
	return nil
}

// adapterTag is the tag that holds the hash of a LoRA adapter.
const adapterTag = "lora"

// deploymentTags are set by an engine's configuration, so a saved inference request does not mention them.
var deploymentTags = []string{"revision", "kv_dtype"}

// modelSelector is a partly specified modelIdentity. A field that is not specified matches any value.
type modelSelector struct {
	modelIdentity
	// These flags say which fields of modelIdentity are specified. An empty salt or tag set is a valid value.
	hasName, hasSalt, hasTags, hasWorldSize bool

	anyDeployment bool // if true, the deploymentTags that are not in Tags match any value
}

// inferredUsage is the default in the usage of a flag that selects among the chunks on MP servers.
const inferredUsage = " (default: the value in the prompt file; otherwise a lookup searches all values, and a change " +
	"applies to the only value under which the prompt is stored)"

// addModelFlags adds the flags that select a model, tenant, tags and world size.
func (c *clientCommand) addModelFlags() {
	c.addModelFlag()
	c.addScopeFlags()
	c.Flags().IntVar(&c.modelFlags.WorldSize, "ranks", 0,
		"number of ranks (world_size) of the engine; applies only to MP servers"+inferredUsage)
}

// flagSelector returns the selector that the flags alone specify.
func (c *clientCommand) flagSelector() modelSelector {
	changed := c.Flags().Changed
	return modelSelector{
		modelIdentity: c.modelFlags,
		hasName:       changed("model"),
		hasSalt:       changed("salt"),
		hasTags:       changed("tag"),
		hasWorldSize:  changed("ranks"),
		anyDeployment: true,
	}
}

func errContradicts(field string, inFile any, flag string, inFlag any) error {
	return usageErrorf("the prompt file has %s %#v, but --%s is %#v: remove the flag or the field",
		field, inFile, flag, inFlag)
}

// merge adds the attributes of a prompt file to a selector from flags. Flags can add what the file leaves open, but a
// flag that contradicts the file is an error.
func (s modelSelector) merge(file tokenids.Attributes) (modelSelector, error) {
	conflict := func(field string, inFile any, flag string, inFlag any) (modelSelector, error) {
		return s, errContradicts(field, inFile, flag, inFlag)
	}
	if file.Model != "" {
		if s.hasName && s.Name != file.Model {
			return conflict("model", file.Model, "model", s.Name)
		}
		s.Name = file.Model
		s.hasName = true
	}
	if file.WorldSize != 0 {
		if s.hasWorldSize && s.WorldSize != file.WorldSize {
			return conflict("world_size", file.WorldSize, "ranks", s.WorldSize)
		}
		s.WorldSize = file.WorldSize
		s.hasWorldSize = true
	}
	if file.Salt != nil {
		if s.hasSalt && s.Salt != *file.Salt {
			return conflict("cache_salt", *file.Salt, "salt", s.Salt)
		}
		s.Salt = *file.Salt
	}
	s.hasSalt = s.hasSalt || file.Salt != nil || file.ImpliesNoSalt

	merged := tagSet{}
	maps.Copy(merged, file.Tags)
	for name, value := range s.Tags {
		inFile, isInFile := file.Tags[name]
		hasOtherValue := isInFile && inFile != value
		isExcluded := !isInFile && file.ExactTags
		if hasOtherValue || isExcluded {
			return conflict("tags", "{"+tagSet(file.Tags).join()+"}", "tag", s.Tags.join())
		}
		merged[name] = value
	}
	if file.Adapter != "" && merged[adapterTag] == "" {
		if file.AdapterName == "" || file.AdapterPath == "" {
			return s, usageErrorf("the prompt file names a LoRA adapter (%.80s), but its chunks depend on both its "+
				"name and its path: add --lora NAME=PATH, as in vLLM's --lora-modules", file.Adapter)
		}
		merged[adapterTag] = promptscope.AdapterTag(file.AdapterName, file.AdapterPath)
	}
	fileSpecifiesTags := len(file.Tags) > 0 || file.ExactTags || file.ImpliesNoTags || file.Adapter != ""
	if fileSpecifiesTags {
		s.anyDeployment = !file.ExactTags
		s.Tags = merged
		s.hasTags = true
	}
	return s, nil
}

// matches reports whether the selector includes a stored model.
func (s modelSelector) matches(m modelIdentity) bool {
	stored := m.Tags
	if s.anyDeployment {
		stored = s.stripDeploymentTags(m).Tags
	}
	matchesName := !s.hasName || m.Name == s.Name
	matchesSalt := !s.hasSalt || m.Salt == s.Salt
	matchesWorldSize := !s.hasWorldSize || m.WorldSize == s.WorldSize
	matchesTags := !s.hasTags || maps.Equal(stored, s.Tags)
	return matchesName && matchesSalt && matchesWorldSize && matchesTags
}

// stripDeploymentTags returns a copy of m without the deployment tags that the selector does not name.
func (s modelSelector) stripDeploymentTags(m modelIdentity) modelIdentity {
	m.Tags = maps.Clone(m.Tags)
	for _, name := range deploymentTags {
		if _, named := s.Tags[name]; !named {
			delete(m.Tags, name)
		}
	}
	return m
}

// requestFields returns the request fields that the selector specifies.
func (s modelSelector) requestFields() map[string]any {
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
	if s.hasWorldSize {
		fields["world_size"] = s.WorldSize
	}
	return fields
}

// String lists the values that the selector specifies.
func (s modelSelector) String() string {
	var parts []string
	if s.hasName {
		parts = append(parts, fmt.Sprintf("model %q", s.Name))
	}
	if s.hasWorldSize {
		parts = append(parts, fmt.Sprintf("world_size %d", s.WorldSize))
	}
	if s.hasSalt {
		parts = append(parts, fmt.Sprintf("cache_salt %q", s.Salt))
	}
	if s.hasTags {
		parts = append(parts, "tags {"+s.Tags.join()+"}")
	}
	return strings.Join(parts, ", ")
}
