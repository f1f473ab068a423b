package yamlfile

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v3"

	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// Value is a node of a YAML file. Its methods record validation errors and return zero values, so that one pass reports
// all errors in the file.
type Value struct {
	Name string // the node's key, or its description in error messages
	Line int
	node *yaml.Node
	file *file
}

// Fault records a validation error at the value's line.
func (v Value) Fault(format string, args ...any) {
	v.file.fault(v.Line, fmt.Sprintf(format, args...))
}

// Keys maps each allowed key of a mapping to the function that reads its value.
type Keys = map[string]func(Value)

// Keys reads the keys that v has. They may be written with dashes or capitals, and those without a value are skipped.
func (v Value) Keys(known Keys) {
	for _, e := range v.entries() {
		read, ok := known[strings.ReplaceAll(strings.ToLower(e.Name), "-", "_")]
		switch {
		case !ok:
			v.file.fault(e.Line, unknown(e.Name, slices.Sorted(maps.Keys(known))))
		case !e.Empty():
			read(e)
		}
	}
}

// Text returns a function for Keys that stores a scalar in a string.
func Text(into *string) func(Value) { return func(v Value) { *into = v.Text() } }

// Whole returns a function for Keys that stores an integer.
func Whole(into *int, least, most int) func(Value) {
	return func(v Value) { *into = v.Whole(least, most) }
}

func unknown(key string, known []string) string {
	if near, ok := suggest.Name(strings.ToLower(key), known); ok {
		return fmt.Sprintf("unknown key %q; did you mean %q?", key, near)
	}
	return fmt.Sprintf("unknown key %q, want %s", key, strings.Join(known, ", "))
}

// Each calls read for each entry of v, whose keys are names that the user has chosen.
func (v Value) Each(read func(Value)) {
	for _, e := range v.entries() {
		if e.Name == "" {
			e.Fault("%s has an empty name", v.Name)
			continue
		}
		read(e)
	}
}

// List returns the items of v, or v itself if it is no list.
func (v Value) List() []Value {
	if v.node.Kind != yaml.SequenceNode {
		return []Value{v}
	}
	items := make([]Value, len(v.node.Content))
	for i, n := range v.node.Content {
		items[i] = v.file.value(v.Name, n)
	}
	return items
}

// Text returns a single value as it is written.
func (v Value) Text() string {
	if v.node.Kind != yaml.ScalarNode {
		v.Fault("%s is %s, want a single value", v.Name, kind(v.node))
		return ""
	}
	return v.node.Value
}

// Whole returns the value as an integer. It also accepts forms such as 8.0 and 0x8.
func (v Value) Whole(least, most int) int {
	text := v.Text()
	n, err := strconv.Atoi(text)
	f := 0.5 // Decoding null leaves it unchanged, which must not pass for an integer.
	if err != nil && v.node.Decode(&f) == nil && f == math.Trunc(f) && math.Abs(f) < 1e15 {
		n = int(f)
		err = nil
	}
	if v.IsText() && (err != nil || n < least || n > most) {
		v.Fault("%s is %q, want an integer from %d to %d", v.Name, text, least, most)
		return 0
	}
	return n
}

// Choice returns the index of v among the given words, or -1 if v is none of them.
func (v Value) Choice(words ...string) int {
	i := slices.Index(words, strings.ToLower(v.Text()))
	if last := len(words) - 1; i < 0 && v.IsText() {
		v.Fault("%s is %q, want %s or %s", v.Name, v.Text(), strings.Join(words[:last], ", "), words[last])
	}
	return i
}

// Empty reports whether there is nothing after the key. Templates write "" for that.
func (v Value) Empty() bool { return v.IsText() && (v.node.Tag == "!!null" || v.node.Value == "") }

// IsText reports whether v is a scalar, as opposed to a list or a mapping.
func (v Value) IsText() bool { return v.node.Kind == yaml.ScalarNode }

// entries returns the entries of a mapping, including those merged with "<<".
func (v Value) entries() []Value {
	if v.node.Kind != yaml.MappingNode {
		v.Fault("%s is %s, want a mapping", v.Name, kind(v.node))
		return nil
	}
	var all, merged []Value
	lines := map[string]int{} // of the keys
	for i := 0; i+1 < len(v.node.Content); i += 2 {
		key := v.node.Content[i]
		e := v.file.value("", v.node.Content[i+1])
		if key.Tag == "!!merge" {
			for _, from := range e.List() {
				merged = append(merged, from.entries()...)
			}
			continue
		}
		e.Line = key.Line
		if key.Kind == yaml.AliasNode {
			key = key.Alias
		}
		e.Name = key.Value
		if first, twice := lines[e.Name]; twice {
			e.Fault("duplicate key %q, first defined on line %d", e.Name, first)
			continue
		}
		lines[e.Name] = e.Line
		all = append(all, e)
	}
	for _, e := range merged {
		if _, own := lines[e.Name]; !own {
			lines[e.Name] = e.Line
			all = append(all, e)
		}
	}
	return all
}

func kind(n *yaml.Node) string {
	switch n.Kind {
	case yaml.SequenceNode:
		return "a list"
	case yaml.MappingNode:
		return "a mapping"
	default:
		return strconv.Quote(n.Value)
	}
}
