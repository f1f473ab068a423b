package codec

import (
	"reflect"
	"strings"
	"testing"
)

type sample struct {
	at     int
	small  int
	id     [16]byte
	random uint64
	flags  [3]bool
	name   string
	text   string
	items  []uint64
}

func (s *sample) fields(f *Fields) {
	Ints(f, &s.at)
	f.Small("small", 9, &s.small)
	f.Array16(&s.id)
	f.Fixed(&s.random)
	f.Flags(&s.flags[0], &s.flags[1], &s.flags[2])
	f.Name("name", &s.name)
	f.Text("text", &s.text)
	List(f, "items", 1, &s.items, func(n *uint64) { f.Uint(n) })
}

// A value decodes to what was encoded, and any truncated encoding is an error. So are values beyond their limits.
func TestFields(t *testing.T) {
	want := sample{
		at:     -7,
		small:  9,
		id:     [16]byte{1, 2},
		random: 1 << 63,
		flags:  [3]bool{true, false, true},
		name:   "n",
		text:   strings.Repeat("é", MaxText), // twice the limit, so that it is cut
		items:  []uint64{1, 300},
	}
	out := Fields{}
	want.fields(&out)
	want.text = CutText(want.text)
	for n := range len(out.Out) + 1 {
		c := &Reader{Data: out.Out[:n]}
		got := sample{}
		got.fields(&Fields{In: c})
		isRight := c.Err != nil
		if n == len(out.Out) {
			isRight = c.Err == nil && reflect.DeepEqual(got, want)
		}
		if !isRight {
			t.Fatalf("%d of %d bytes: %+v, %v", n, len(out.Out), got, c.Err)
		}
	}

	for wantError, invalid := range map[string]sample{
		"small 0":            {small: 0},
		"name of 1025 bytes": {small: 1, name: strings.Repeat("n", MaxName+1)},
	} {
		out := Fields{}
		invalid.fields(&out)
		c := &Reader{Data: out.Out}
		invalid.fields(&Fields{In: c})
		if c.Err == nil || !strings.Contains(c.Err.Error(), wantError) {
			t.Errorf("%v, want %q", c.Err, wantError)
		}
	}
}

// A corrupt length does not make List allocate room for all the items that it claims.
func TestList_WrongCount(t *testing.T) {
	var all [][100]uint64
	c := &Reader{Data: append(AppendUint(nil, 1<<20), make([]byte, 1<<20)...)}
	List(&Fields{In: c}, "items", 1, &all, func(*[100]uint64) {
		if cap(all) > 2*maxPrealloc {
			t.Fatalf("got room for %d items before the first was decoded", cap(all))
		}
		c.Fail("enough")
	})
}
