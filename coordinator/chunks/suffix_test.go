package chunks

import (
	"slices"
	"testing"
)

const testSuffix = "~kv0123456789abcdef"

func revisionTags(revision string) Tags {
	if revision == "" {
		return ""
	}
	return NewTags(map[string]string{TagRevision: revision})
}

func TestFromServer_IsReversible(t *testing.T) {
	for _, tc := range []struct{ name, revision, wantModel, wantRevision string }{
		{"m", "", "m", ""},
		{"m", "main", "m", "main"},
		{"/a/m/" + testSuffix, "", "/a/m/", testSuffix},
		{"m" + testSuffix, "main", "m", "main" + testSuffix},
		{testSuffix, "", "", testSuffix}, // how some buckets list the model ./
		// These names have no suffix.
		{"m~kv0123456789ABCDEF", "", "m~kv0123456789ABCDEF", ""},
		{"m~kv01234567_9abcdef", "", "m~kv01234567_9abcdef", ""},
		{"m" + testSuffix + "0", "", "m" + testSuffix + "0", ""},
		// A client has chosen these revisions.
		{"m", "main~kv", "m", "main~kv"},
		{"m", testSuffix, "m", testSuffix + "~kv"},
		{"m", testSuffix + "~kv", "m", testSuffix + "~kv~kv"},
		{"m" + testSuffix, testSuffix, "m", testSuffix + testSuffix},
	} {
		model, tags := FromServer(tc.name, revisionTags(tc.revision))
		if model != tc.wantModel || tags != revisionTags(tc.wantRevision) {
			t.Errorf("%+v: got %q and %v", tc, model, tags.Map())
		}
		if name, tags := ToServer(model, tags); name != tc.name || tags != revisionTags(tc.revision) {
			t.Errorf("%+v: got %q and %v back", tc, name, tags.Map())
		}
	}
}

// LMCache's keys differ in an empty revision, so a delete must name it.
func TestWithSuffix_KeepsAnEmptyRevision(t *testing.T) {
	for _, revision := range []string{"", "~kv", "~kv~kv"} {
		tags := NewTags(map[string]string{TagRevision: revision})
		model, indexed := FromServer("m"+testSuffix, tags)
		if name, got := ToServer(model, indexed); name != "m"+testSuffix || got != tags || !tags.Selects(indexed) {
			t.Errorf("revision %q: got %v in the index, and %q and %v back", revision, indexed.Map(), name, got.Map())
		}
	}
}

func TestTags_RevisionWithoutSuffixSelectsEverySuffix(t *testing.T) {
	stored := revisionTags("main"+testSuffix).with(TagKVDType, "bf16")
	for revision, want := range map[string]bool{
		"": true, "main": true, "main" + testSuffix: true,
		"other": false, testSuffix: false, "main~kv0000000000000000": false,
	} {
		for _, request := range []Tags{revisionTags(revision), revisionTags(revision).with(TagKVDType, "bf16")} {
			listed := slices.Contains(stored.AppendSelectors(nil), request)
			if got := request.Selects(stored); got != want || listed != want {
				t.Errorf("%v: Selects returns %t and AppendSelectors lists it: %t, want %t",
					request.Map(), got, listed, want)
			}
		}
	}
}

// Every tenant has a family for each suffix, so they must not use up the budget for the tags that clients choose.
func TestAdmits_DoesNotCountSuffixes(t *testing.T) {
	table := &Table{taggedFamilyBytes: maxTaggedFamilyBytes}
	if !table.Admits(&Family{Model: "m", Tags: revisionTags(testSuffix)}) {
		t.Error("a family with only a suffix was not admitted")
	}
	if table.Admits(&Family{Model: "m", Tags: revisionTags("main" + testSuffix)}) {
		t.Error("a family with a revision was admitted beyond the budget")
	}
}
