package chunks

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// tagsOf parses tags in the form "name=value name=value".
func tagsOf(text string) Tags {
	all := map[string]string{}
	for pair := range strings.FieldsSeq(text) {
		name, value, _ := strings.Cut(pair, "=")
		all[name] = value
	}
	return NewTags(all)
}

func TestTags_OnlyUnnamedDeploymentTagsMatchAnyValue(t *testing.T) {
	for _, test := range []struct {
		request, stored string
		want            bool
	}{
		{"", "", true},
		{"", "revision=a kv_dtype=f16", true},
		{"revision=a", "revision=a kv_dtype=f16", true},
		{"lora=x user=u", "kv_dtype=f16 lora=x revision=a user=u", true},
		{"revision=a", "revision=b", false},
		{"revision=a", "", false},
		{"", "lora=x revision=a", false},
		{"", "user=u", false},
		{"lora=x", "revision=a", false},
	} {
		request, stored := tagsOf(test.request), tagsOf(test.stored)
		selects, listed := request.Selects(stored), slices.Contains(stored.AppendSelectors(nil), request)
		if selects != test.want || listed != test.want {
			t.Errorf("request {%s}, stored {%s}: got Selects %t and AppendSelectors %t, want %t",
				test.request, test.stored, selects, listed, test.want)
		}
	}
}

func TestVariants_ReturnsLargestStoredVariants(t *testing.T) {
	table, space := New(Options{}), Space{Model: "m"}
	want := []Tags{""}
	for n := 2 * MaxVariants; n > 0; n-- {
		tags := tagsOf(fmt.Sprint("revision=", n))
		var hashes []byte
		for i := range n {
			hashes = append(hashes, byte(i))
		}
		family := World(Family{Model: "m", Tags: tags, Width: 1}, 1)[0].Family
		table.Store(Holder{Instance: "a", Tier: L1}, []Family{family}, []Run{{Ranks: 1, Size: 1, Hashes: hashes}})
		want = append(want, tags)
	}
	if got := table.Variants(space, nil); !slices.Equal(got, want[:MaxVariants]) {
		t.Errorf("got variants %q, want %q", got, want[:MaxVariants])
	}
	tagged := Space{Model: "m", Tags: want[1]}
	if hasTagged, hasUntagged := table.HasSpace(tagged), table.HasSpace(space); !hasTagged || hasUntagged {
		t.Errorf("got HasSpace %t with tags and %t without, want true and false", hasTagged, hasUntagged)
	}
	table.Drop("a")
	if table.HasSpace(tagged) {
		t.Error("got HasSpace true after the chunks were dropped, want false")
	}
	if got := table.Variants(space, nil); len(got) != 1 {
		t.Errorf("got variants %q after the chunks were dropped, want only the request's tags", got)
	}
	table.Sweep(1 << 20)
	if len(table.variants) != 0 {
		t.Errorf("got %d entries in the variant index of an empty table, want 0", len(table.variants))
	}
}
