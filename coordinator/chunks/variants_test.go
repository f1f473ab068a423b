package chunks

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// parseTags parses tags in the form "name=value name=value".
func parseTags(text string) Tags {
	valueByName := map[string]string{}
	for pair := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(pair, "=")
		valueByName[name] = value
	}
	return NewTags(valueByName)
}

func TestTags_OnlyUnnamedDeploymentTagsMatchAnyValue(t *testing.T) {
	for _, test := range []struct {
		request, stored string
		want            bool
	}{
		{request: "", stored: "", want: true},
		{request: "", stored: "revision=a kv_dtype=f16", want: true},
		{request: "revision=a", stored: "revision=a kv_dtype=f16", want: true},
		{request: "lora=x user=u", stored: "kv_dtype=f16 lora=x revision=a user=u", want: true},
		{request: "revision=a", stored: "revision=b", want: false},
		{request: "revision=a", stored: "", want: false},
		{request: "", stored: "lora=x revision=a", want: false},
		{request: "", stored: "user=u", want: false},
		{request: "lora=x", stored: "revision=a", want: false},
	} {
		request := parseTags(test.request)
		stored := parseTags(test.stored)
		selects := request.Selects(stored)
		listed := slices.Contains(stored.AppendSelectors(nil), request)
		if selects != test.want || listed != test.want {
			t.Errorf("request {%s}, stored {%s}: got Selects %t and AppendSelectors %t, want %t",
				test.request, test.stored, selects, listed, test.want)
		}
	}
}

func TestVariants_ReturnsLargestStoredVariants(t *testing.T) {
	table := New(Options{})
	space := Namespace{Model: "m"}
	want := []Tags{""}
	for n := 2 * MaxVariants; n > 0; n-- {
		tags := parseTags(fmt.Sprint("revision=", n))
		var hashes []byte
		for i := range n {
			hashes = append(hashes, byte(i))
		}
		family := SingleNodeLayout(Family{Model: "m", Tags: tags, Width: 1}, 1)[0].Family
		table.Store(Holder{Instance: "a", Tier: L1}, []Family{family}, []Run{{Ranks: 1, Size: 1, Hashes: hashes}})
		want = append(want, tags)
	}
	if got := table.Variants(space, nil); !slices.Equal(got, want[:MaxVariants]) {
		t.Errorf("got variants %q, want %q", got, want[:MaxVariants])
	}
	tagged := Namespace{Model: "m", Tags: want[1]}
	if hasTagged, hasUntagged := table.HasNamespace(tagged), table.HasNamespace(space); !hasTagged || hasUntagged {
		t.Errorf("got HasSpace %t with tags and %t without, want true and false", hasTagged, hasUntagged)
	}
	table.Drop("a")
	if table.HasNamespace(tagged) {
		t.Error("got HasSpace true after the chunks were dropped, want false")
	}
	if got := table.Variants(space, nil); len(got) != 1 {
		t.Errorf("got variants %q after the chunks were dropped, want only the request's tags", got)
	}
	table.Sweep(allRows)
	if len(table.variants) != 0 {
		t.Errorf("got %d entries in the variant index of an empty table, want 0", len(table.variants))
	}
}
