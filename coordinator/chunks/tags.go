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

// MaxTags is the maximum length of a key's encoded Tags in bytes, including the length prefixes.
const MaxTags = 8 << 10

// tagLoRA is the name of the tag that identifies a LoRA adapter.
const tagLoRA = "lora"

// Tags is a comparable encoding of LMCache's map from tag names to values. Tags distinguish keys that are otherwise
// equal, such as the keys of two LoRA adapters. The zero value has no tags.
//
// The encoding is canonical, so equal maps give equal Tags: the pairs are sorted by name, and each name and each value
// is preceded by its length as a uvarint.
type Tags string

// NewTags encodes a map from tag names to values. Names must not be empty.
func NewTags(valueByName map[string]string) Tags {
	if len(valueByName) == 0 {
		return ""
	}
	var encoded []byte
	for _, name := range slices.Sorted(maps.Keys(valueByName)) {
		encoded = appendTag(encoded, name, valueByName[name])
	}
	return Tags(encoded)
}

func appendTag(encoded []byte, name, value string) []byte {
	encoded = append(binary.AppendUvarint(encoded, uint64(len(name))), name...)
	return append(binary.AppendUvarint(encoded, uint64(len(value))), value...)
}

// All yields the name and the value of each tag, sorted by name.
func (t Tags) All() iter.Seq2[string, string] {
	return func(yield func(string, string) bool) {
		for rest := string(t); rest != ""; {
			var name, value string
			name, rest = cutTagField(rest)
			if name == "" { // The encoding is malformed.
				return
			}
			value, rest = cutTagField(rest)
			if !yield(name, value) {
				return
			}
		}
	}
}

// cutTagField splits encoded tags after their first length-prefixed name or value. Both results are empty if the
// encoding is malformed.
func cutTagField(encoded string) (field, rest string) {
	fieldLen, prefixLen := binary.Uvarint([]byte(encoded[:min(len(encoded), binary.MaxVarintLen64)]))
	if prefixLen <= 0 || fieldLen > uint64(len(encoded)-prefixLen) {
		return "", ""
	}
	return encoded[prefixLen:][:fieldLen], encoded[prefixLen:][fieldLen:]
}

// Get returns the value of the named tag, and whether the tag is present.
func (t Tags) Get(name string) (value string, found bool) {
	for tagName, tagValue := range t.All() {
		if tagName == name {
			return tagValue, true
		}
	}
	return "", false
}

// with returns the tags with the named tag added or replaced.
func (t Tags) with(name, value string) Tags {
	if t == "" {
		return Tags(appendTag(make([]byte, 0, 32), name, value))
	}
	valueByName := t.Map()
	valueByName[name] = value
	return NewTags(valueByName)
}

// without returns the tags without the named tag. It allocates only if that tag is between two others.
func (t Tags) without(name string) Tags {
	for rest := string(t); rest != ""; {
		currentName, afterName := cutTagField(rest)
		_, afterValue := cutTagField(afterName)
		if currentName == name {
			return t[:len(t)-len(rest)] + Tags(afterValue)
		}
		rest = afterValue
	}
	return t
}

// Map decodes the tags into a new map from name to value. The map is never nil.
func (t Tags) Map() map[string]string { return maps.Collect(t.All()) }

// MarshalJSON encodes the tags as a JSON object from name to value.
func (t Tags) MarshalJSON() ([]byte, error) { return json.Marshal(t.Map()) }

// UnmarshalJSON decodes tags from a JSON object whose values are strings.
func (t *Tags) UnmarshalJSON(data []byte) error {
	var valueByName map[string]string
	err := json.Unmarshal(data, &valueByName)
	*t = NewTags(valueByName)
	return err
}

// Valid reports whether t is a canonical encoding, as NewTags returns, of at most MaxTags bytes. Use Valid to check
// tags that were read from a Raft entry or a snapshot.
func (t Tags) Valid() bool { return len(t) <= MaxTags && NewTags(t.Map()) == t }

// compare orders tags by the length of their encoding, and then bytewise.
func (t Tags) compare(other Tags) int {
	return cmp.Or(cmp.Compare(len(t), len(other)), strings.Compare(string(t), string(other)))
}
