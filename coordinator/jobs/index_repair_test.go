package jobs

import (
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

func TestResidency_NeedsCompleteEvidence(t *testing.T) {
	key := func(hash string, worldSize int) chunks.Key {
		return chunks.Key{Hash: []byte(hash), Model: "m", Rank: chunks.KVRank(worldSize, 0)}
	}
	var initial directory.StreamState
	initial.Instance, initial.Gap = "a", true
	both := []chunks.Key{key("x", 1), key("y", 1)}
	for name, c := range map[string]struct {
		foundKeys int64
		events    plan.Events
		change    func(*directory.StreamState)
		want      int // -1 if nothing is proven
	}{
		"complete":              {foundKeys: 2, events: plan.Events{Accessed: both}, want: 2},
		"no prefetch found all": {events: plan.Events{Accessed: both}, want: -1},
		"an access is late":     {foundKeys: 2, events: plan.Events{Accessed: both[:1]}, want: -1},
		"another engine's access": {
			foundKeys: 2, events: plan.Events{Accessed: []chunks.Key{key("x", 1), key("y", 2)}}, want: -1},
		"a chunk was deleted": {
			foundKeys: 2, events: plan.Events{Accessed: both, Deleted: []plan.Copy{{Hash: "y"}}},
			want: 1},
		"no gap": {
			foundKeys: 2, events: plan.Events{Accessed: both}, change: func(s *directory.StreamState) { s.Gap = false },
			want: -1},
		"the server registered again": {
			foundKeys: 2, events: plan.Events{Accessed: both},
			change: func(s *directory.StreamState) { s.RegistrationID++ }, want: -1},
	} {
		evidence, stream := newResidency(1, initial), initial
		if c.change != nil {
			c.change(&stream)
		}
		c.events.Stream, evidence.foundKeys = &stream, c.foundKeys
		evidence.observe(c.events)
		if keys, proven := evidence.residentKeys(); proven != (c.want >= 0) || len(keys) != max(c.want, 0) {
			t.Errorf("%s: got %d keys (proven: %t), want %d", name, len(keys), proven, c.want)
		}
	}
}
