package chunks

import (
	"maps"
	"strings"
	"testing"
)

func TestNewTags_RoundTripsThroughMap(t *testing.T) {
	for _, want := range []map[string]string{
		nil,
		{},
		{"lora": "5b0c"},
		{"lora": "5b0c", "revision": "8a72"},
		{"a\x00b": "", "a": "\x00b", "ü": strings.Repeat("x", 300)},
	} {
		tags := NewTags(want)
		if got := tags.Map(); !maps.Equal(got, want) {
			t.Errorf("got %q after encoding and decoding, want %q", got, want)
		}
		if !tags.Valid() {
			t.Errorf("got Valid false for the encoding of %q, want true", want)
		}
		if (tags == "") != (len(want) == 0) {
			t.Errorf("got encoding %q for %q, want an empty encoding exactly for an empty map", string(tags), want)
		}
	}
}

func TestTags_ValidRejectsMalformedAndOversizedEncodings(t *testing.T) {
	for name, tags := range map[string]Tags{
		"truncated value":    "\x04lora\x04ab",
		"missing value":      "\x04lora",
		"empty name":         "\x00\x01a",
		"unsorted names":     "\x01b\x00\x01a\x00",
		"duplicate name":     "\x01a\x00\x01a\x01b",
		"non-minimal length": "\x81\x00a\x00",
		"overflowing length": "\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff",
		"more than MaxTags":  NewTags(map[string]string{"a": strings.Repeat("x", MaxTags)}),
	} {
		if tags.Valid() {
			t.Errorf("%s: got Valid true, want false", name)
		}
	}
}
