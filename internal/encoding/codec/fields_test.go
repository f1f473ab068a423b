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

// TestFields: what a list of fields writes, it reads, up to any byte that is missing.
func TestFields(t *testing.T) {
	want := sample{-7, 9, [16]byte{1, 2}, 1 << 63, [3]bool{true, false, true}, "n", strings.Repeat("é", MaxText),
		[]uint64{1, 300}}
	out := Fields{}
	want.fields(&out)
	want.text = CutText(want.text)
	for n := range len(out.Out) + 1 {
		c := &Reader{Data: out.Out[:n]}
		got := sample{}
		got.fields(&Fields{In: c})
		if whole := n == len(out.Out); (c.Err == nil) != whole || whole && !reflect.DeepEqual(got, want) {
			t.Fatalf("%d of %d bytes: %+v, %v", n, len(out.Out), got, c.Err)
		}
	}
	for what, one := range map[string]sample{
		"small 0": {}, "name of 1025 bytes": {small: 1, name: strings.Repeat("n", MaxName+1)},
	} {
		out := Fields{}
		one.fields(&out)
		c := &Reader{Data: out.Out}
		one.fields(&Fields{In: c})
		if c.Err == nil || !strings.Contains(c.Err.Error(), what) {
			t.Errorf("%v, want %q", c.Err, what)
		}
	}
}

// TestList_WrongCount: a length that is not true takes no memory before the items come.
func TestList_WrongCount(t *testing.T) {
	var all [][100]uint64
	c := &Reader{Data: append(AppendUint(nil, 1<<20), make([]byte, 1<<20)...)}
	List(&Fields{In: c}, "items", 1, &all, func(*[100]uint64) {
		if cap(all) > 2*maxPrealloc {
			t.Fatalf("room for %d", cap(all))
		}
		c.Fail("enough")
	})
}
