package mpfsm

import (
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestStreamEntries_MatchGoldenFiles(t *testing.T) {
	stream := directory.StreamRef{
		Instance: "mp-node-1", RegistrationID: sampleServer.RegistrationID, Incarnation: 1_760_000_000,
		Next: directory.StreamPosition{Seq: 8},
	}
	families := []chunks.Family{sampleFamily}
	repair := directory.L1Repair{
		Stream: stream, Backend: "dram", Change: directory.CloseGap, ResidentKeys: 300,
		Remove: directory.KeySet{Families: families, Runs: []chunks.Run{{Ranks: 0xff, Hashes: []byte("hash-001")}}},
		Add: directory.KeySet{
			Families: families, Runs: []chunks.Run{{Ranks: 1, Size: chunks.SizeKept, Hashes: []byte("hash-002")}},
		},
	}
	adopt := directory.Adoption{
		Stream: stream, Incarnation: 1_759_000_000, Next: directory.StreamPosition{Seq: 20},
		Sent: 1_759_000_020_000_000,
	}
	ordered := &events{generation: 1, batches: sampleDecoded(), at: 1_760_000_000, withParents: true, ordered: true}
	for _, s := range []sample{
		{"l1-repair.v3", EncodeL1Repair(repair), &l1Repair{repair}},
		{"adoption.v3", EncodeAdoption(adopt), &adoption{adopt}},
		{"events.v4", encodeEvents(ordered), ordered},
	} {
		golden(t, s.name, s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v (%v), want %+v", s.name, got, err, s.want)
		}
	}
}

// anyStreamEntry returns a random L1 repair or adoption for one of the given streams.
func anyStreamEntry(rnd *rand.Rand, reporters []directory.Reporter) []byte {
	reporter := oneOf(rnd, reporters...)
	stream := directory.StreamRef{
		Instance: reporter.Instance, RegistrationID: anyRegistrationIDOrZero(rnd),
		Incarnation: reporter.Incarnation, Next: reporter.Next,
	}
	if rnd.IntN(2) == 0 {
		return EncodeAdoption(directory.Adoption{
			Stream: stream, Incarnation: int64(rnd.IntN(4)),
			Next: directory.StreamPosition{Seq: 2 + int64(rnd.IntN(9))},
		})
	}
	repair := directory.L1Repair{Stream: stream, Backend: "b", Change: directory.GapChange(rnd.IntN(3))}
	repair.Remove.Families, repair.Remove.Runs = Runs([]chunks.Key{anyKey(rnd)}, []int64{0})
	return EncodeL1Repair(repair)
}
