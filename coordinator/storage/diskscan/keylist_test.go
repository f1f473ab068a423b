package diskscan

import (
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"testing"
)

// Keys in directory order need nearly one group each. Sorted, they need one group for each tenant and rank.
func TestKeyList_SortNeedsOneGroupPerFamily(t *testing.T) {
	const tenants, ranks, chunksPerTenant = 600, 8, 4
	familyOf := func(n int) Family {
		return Family{Model: "org/model", Salt: fmt.Sprint("user-", n%tenants), Rank: int64(n / tenants % ranks)}
	}

	// The last four bytes of each hash are the key's number, from which the test recomputes its family.
	var list keyList
	for _, n := range rand.New(rand.NewPCG(1, 1)).Perm(tenants * ranks * chunksPerTenant) {
		list.add(familyOf(n), binary.BigEndian.AppendUint32(make([]byte, 28), uint32(n)))
	}

	// requests splits the list into batches as a scan does, and returns their totals.
	requests := func() (batches, groups, bytes int) {
		for i := 0; i < len(list.keys); batches++ {
			var b batch
			for ; i < len(list.keys) && !b.full(); i++ {
				family, hash := list.read(list.keys[i])
				if want := familyOf(int(binary.BigEndian.Uint32(hash[28:]))); family != want {
					t.Fatalf("got the family %+v for a key of %+v", family, want)
				}
				b.add(family, hash)
			}
			body, _ := json.Marshal(b.Keys)
			groups += len(b.Keys)
			bytes += len(body)
		}
		return batches, groups, bytes
	}
	batches, groups, bytes := requests()
	t.Logf("in directory order: %d requests with %d groups and %d bytes", batches, groups, bytes)
	list.sort()
	batches, groups, bytes = requests()
	t.Logf("sorted: %d requests with %d groups and %d bytes", batches, groups, bytes)
	if want := tenants*ranks + batches; groups > want { // A family may continue in the next request.
		t.Errorf("got %d groups, want at most %d", groups, want)
	}
}
