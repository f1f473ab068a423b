package servers

import (
	"strconv"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/client"
)

func TestHasSkipped(t *testing.T) {
	// A k is a key, and a ? is an object whose name LMCache cannot read. The store returns at most 5 objects.
	for bucket, want := range map[string]bool{
		"": false, "k": false, "kkk": false, "kkkkk": false, "kkkkkkkkkkkk": false,
		"?k": true, "kk?k": true, "??": true, "kk??": true, "kkkk?k": true, "?????kk": true,
	} {
		list := func(token string, size int) (page client.Page, _ error) {
			from, _ := strconv.Atoi(token)
			to := min(from+min(size, 5), len(bucket))
			page.Entries = make([]client.Object, strings.Count(bucket[from:to], "k"))
			if to < len(bucket) {
				page.Next = strconv.Itoa(to)
			}
			return page, nil
		}
		first, _ := list("", listPageSize)
		if got, err := hasSkipped("", len(first.Entries), list); got != want || err != nil {
			t.Errorf("%q: got %t and the error %v, want %t", bucket, got, err, want)
		}
	}
}
