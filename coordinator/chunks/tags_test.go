package chunks

import (
	"maps"
	"strings"
	"testing"
)

// Equal maps are the same tags, and what NewTags never returns is not valid.
func TestTags(t *testing.T) {
	for _, all := range []map[string]string{
		{}, {"lora": "5b0c"}, {"lora": "5b0c", "revision": "8a72"},
		{"a\x00b": "", "a": "\x00b", "ü": strings.Repeat("x", 300)},
	} {
		tags := NewTags(all)
		if !maps.Equal(tags.Map(), all) || !tags.Valid() || (tags == "") != (len(all) == 0) {
			t.Errorf("%v became %q, %v, valid: %v", all, string(tags), tags.Map(), tags.Valid())
		}
	}
	if NewTags(nil) != "" {
		t.Error("no tags are not empty")
	}
	for name, text := range map[string]string{
		"cut":            "\x04lora\x04ab",
		"without value":  "\x04lora",
		"empty name":     "\x00\x01a",
		"not sorted":     "\x01b\x00\x01a\x00",
		"one name twice": "\x01a\x00\x01a\x01b",
		"long length":    "\x81\x00a\x00",
		"no length":      "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
		"too large":      string(NewTags(map[string]string{"a": strings.Repeat("x", MaxTags)})),
	} {
		if Tags(text).Valid() {
			t.Errorf("%s: valid", name)
		}
	}
}
