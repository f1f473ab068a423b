package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file holds the entries with which the leader repairs the event stream of one MP server. They
// need format level 4.

type l1Repair struct{ directory.L1Repair }

// EncodeL1Repair returns the entry that corrects a server's L1 index. It must not exceed fsm.MaxEntry.
func EncodeL1Repair(r directory.L1Repair) []byte {
	return encode(TypeL1Repair, version3, &l1Repair{r})
}

func (r *l1Repair) fields(f *codec.Fields) {
	streamRefFields(f, &r.Stream)
	f.Byte((*uint8)(&r.Change))
	if f.In != nil && r.Change > directory.ReopenGap {
		f.In.FailNewer("gap change %d, this build knows 0 to %d", r.Change, directory.ReopenGap)
	}
	f.Count("resident keys", &r.ResidentKeys)
	f.Name("backend", &r.Backend)
	keysFields(f, directory.Delete, &r.Remove.Families, &r.Remove.Runs)
	keysFields(f, directory.Store, &r.Add.Families, &r.Add.Runs)
}

func (r *l1Repair) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.RepairL1(&r.L1Repair), l1RepairedFields)
}

func l1RepairedFields(f *codec.Fields, r *directory.L1Repaired) { f.Flags(&r.Applied, &r.Closed) }

// DecodeL1Repaired decodes the result of an EncodeL1Repair entry.
func DecodeL1Repaired(result any) (directory.L1Repaired, error) {
	return decodeResult(result, l1RepairedFields)
}

type adoption struct{ directory.Adoption }

// EncodeAdoption returns the entry that assigns a server's event stream to one of its processes.
func EncodeAdoption(a directory.Adoption) []byte {
	return encode(TypeAdoption, version3, &adoption{a})
}

func (a *adoption) fields(f *codec.Fields) {
	streamRefFields(f, &a.Stream)
	f.Count("incarnation", &a.Incarnation)
	streamPositionFields(f, &a.Next)
	codec.Ints(f, &a.Sent)
}

func (a *adoption) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.Adopt(&a.Adoption), adoptedFields)
}

func adoptedFields(f *codec.Fields, changed *bool) { f.Bool(changed) }

// DecodeAdopted decodes the result of an EncodeAdoption entry: whether the entry changed the state.
func DecodeAdopted(result any) (bool, error) { return decodeResult(result, adoptedFields) }

func streamRefFields(f *codec.Fields, s *directory.StreamRef) {
	f.Name("server", &s.Instance)
	f.Fixed(&s.RegistrationID)
	f.Count("incarnation", &s.Incarnation)
	streamPositionFields(f, &s.Next)
}
