package chunks

import (
	"cmp"
	"encoding/binary"
	"encoding/json"
	"iter"
	"maps"
	"slices"
	"strings"
)

// MaxTags is how many bytes the tags of a key may take, names and values with the lengths of each.
const MaxTags = 8 << 10

// tagLoRA is the tag that identifies a LoRA adapter.
const tagLoRA = "lora"

// Tags tell keys apart that are equal in everything else, such as those of two LoRA adapters: LMCache's
// map of names to texts. Equal maps are the same Tags, and "" has none.
type Tags string

// NewTags returns the tags in a map. A name must not be empty.
func NewTags(all map[string]string) Tags {
	if len(all) == 0 {
		return ""
	}
	var b []byte
	for _, name := range slices.Sorted(maps.Keys(all)) {
		for _, text := range []string{name, all[name]} {
			b = append(binary.AppendUvarint(b, uint64(len(text))), text...)
		}
	}
	return Tags(b)
}

// All yields names and values, by name.
func (t Tags) All() iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		for rest := string(t); rest != ""; {
			var name, value string
			if name, rest = cutText(rest); name == "" {
				return
			}
			if value, rest = cutText(rest); !yield(name, value) {
				return
			}
		}
	}
}

// cutText returns the first text of tags, and what follows it.
func cutText(s string) (text, rest string) {
	n, size := binary.Uvarint([]byte(s[:min(len(s), binary.MaxVarintLen64)]))
	if size <= 0 || n > uint64(len(s)-size) {
		return "", ""
	}
	return s[size:][:n], s[size:][n:]
}

// Map returns the tags as a map that is never nil.
func (t Tags) Map() map[string]string { return maps.Collect(t.All()) }

// MarshalJSON writes the tags as an object.
func (t Tags) MarshalJSON() ([]byte, error) { return json.Marshal(t.Map()) }

// UnmarshalJSON reads what MarshalJSON writes.
func (t *Tags) UnmarshalJSON(b []byte) error {
	var all map[string]string
	err := json.Unmarshal(b, &all)
	*t = NewTags(all)
	return err
}

// Valid reports whether a text that was stored as tags is what NewTags returns.
func (t Tags) Valid() bool { return len(t) <= MaxTags && NewTags(t.Map()) == t }

// compare gives the order of tags: the shorter ones first.
func (t Tags) compare(other Tags) int {
	return cmp.Or(cmp.Compare(len(t), len(other)), strings.Compare(string(t), string(other)))
}
