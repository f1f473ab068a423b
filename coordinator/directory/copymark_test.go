package directory

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// TestCopying follows a server that is drained: that belongs to its registration.
func TestCopying(t *testing.T) {
	var d Directory
	register := func(id string, lease uint64) {
		d.Register(Registration{ID: id, IP: "h", HTTPPort: 1, Lease: lease, Metadata: map[string]string{"rack": "7"}},
			0)
	}
	register("a", 1)
	register("b", 2)
	want := func(what string, draining ...string) {
		t.Helper()
		if got := d.AllCopying(); !slices.Equal(got, draining) {
			t.Errorf("%s: copying for %q, want %q", what, got, draining)
		}
		for _, id := range []string{"a", "b"} {
			s, _ := d.Server(id)
			is := slices.Contains(draining, id)
			if d.Draining(id) != is || d.Quiet(id) != is || s.Copying().Drain != is {
				t.Errorf("%s: %s is drained: %v, comes last: %v, says %+v", what, id, d.Draining(id),
					d.Quiet(id), s.Copying())
			}
			if told := s.Told(); s.ID != "" && (len(told) != 1 || told["rack"] != "7") {
				t.Errorf("%s: %s tells %v", what, id, told)
			}
		}
	}
	drain := Copying{Event: "e", Drain: true, Requests: 4, Window: 3600}
	set := func(what string, id string, lease uint64, was string, x Copying, noted bool) {
		t.Helper()
		if got := d.SetCopying(id, lease, was, x); got != noted {
			t.Errorf("%s: %v, want %v", what, got, noted)
		}
	}
	want("at first")
	set("another registration", "a", 3, "", drain, false)
	set("nobody", "c", 1, "", drain, false)
	set("after something else", "a", 1, "another", drain, false)
	set("a drain", "a", 1, "", drain, true)
	set("the same again", "a", 1, "", drain, true)
	set("another one at the same time", "a", 1, "", Copying{Event: "f", Drain: true}, false)
	want("after that", "a")
	set("the end of another", "a", 1, "f", Copying{}, false)
	set("its end", "a", 1, "e", Copying{}, true)
	want("after its end")

	set("a drain", "a", 1, "", drain, true)
	set("another drain", "b", 2, "", drain, true)
	c := d.Capture()
	defer c.Release()
	var restored Directory
	install, err := restored.Load(c.Whole(), restored.Chunks())
	if err != nil {
		t.Fatal(err)
	}
	install()
	if got := restored.AllCopying(); len(got) != 2 || !restored.Draining("a") {
		t.Errorf("a snapshot restores %q", got)
	}
	register("a", 4)
	want("after a restart", "b")
	d.Deregister("b", 2, 1)
	want("after the other has left")

	d.Register(Registration{ID: "a", Lease: 5, Metadata: map[string]string{"n": strings.Repeat("v", MaxMetadata-1)}}, 0)
	set("without room", "a", 5, "", drain, false)
}

// TestCutOff: what was copied for a server is offered again if the same process is back, and is not kept for ever.
func TestCutOff(t *testing.T) {
	drain := Copying{Event: "e", Drain: true}
	report := func(d *Directory, incarnation, seq int64) {
		d.Apply(&Batch{Holder: chunks.Holder{Instance: "a", Incarnation: incarnation, Tier: chunks.L1, Backend: "x"},
			Seq: seq, Type: Store})
	}
	back := func(d *Directory) { d.Register(Registration{ID: "a", Lease: 2, At: 2}, 0) }
	for name, c := range map[string]struct {
		then          func(d *Directory)
		offered, kept int
	}{
		"away":        {func(*Directory) {}, 0, 1},
		"unheard":     {back, 0, 1},
		"the same":    {func(d *Directory) { back(d); report(d, 1, 2) }, 1, 1},
		"restarted":   {func(d *Directory) { back(d); report(d, 2, 1) }, 0, 0},
		"noted again": {func(d *Directory) { back(d); report(d, 1, 2); d.SetCopying("a", 2, "", drain) }, 0, 0},
		"forgotten":   {func(d *Directory) { d.Expire(nil, nil, 2*silentFor) }, 0, 0},
		"other state": {func(d *Directory) { d.Reset(); back(d); report(d, 1, 2) }, 0, 0},
	} {
		d := &Directory{}
		d.Register(Registration{ID: "a", Lease: 1}, 0)
		report(d, 1, 1)
		d.SetCopying("a", 1, "", drain)
		d.Expire([]uint64{1}, nil, 1)
		c.then(d)
		if got := d.CutOff(); len(got) != c.offered || len(d.dropped) != c.kept {
			t.Errorf("%s: %v, and %d are kept", name, got, len(d.dropped))
		}
	}
}
