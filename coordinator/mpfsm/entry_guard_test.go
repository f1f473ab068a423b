package mpfsm

import (
	"errors"
	"fmt"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// registerAt returns an entry that registers mp-node-1 with a registration ID, at a time.
func registerAt(lease uint64, at registry.Micros) []byte {
	return EncodeRegister(directory.Registration{ID: "mp-node-1", IP: fmt.Sprint("h", lease), RegistrationID: lease,
		At: at}, 0)
}

// An attempt with an unknown outcome can reach the log after its retry, and after newer writes.
func TestGuard_DelayedDuplicateDoesNotUndoANewerWrite(t *testing.T) {
	onDisk := sampleBatches()[1]
	onDisk.Tier = chunks.L2
	onDisk.Backend = "fs"
	firstRegistration := registerAt(1, 10)
	secondRegistration := registerAt(2, 20)
	for name, c := range map[string]struct {
		old   []byte
		newer [][]byte
		// alsoIfNeverApplied is set if the old write has no effect even if none of its attempts was applied before.
		alsoIfNeverApplied bool
	}{
		"registration": {
			old:                firstRegistration,
			newer:              [][]byte{secondRegistration},
			alsoIfNeverApplied: true,
		},
		"registration of a server that has left": {
			old:                firstRegistration,
			newer:              [][]byte{secondRegistration, EncodeDeregister("mp-node-1", 2, 30)},
			alsoIfNeverApplied: true,
		},
		"removal": {
			old:                EncodeDeregister("mp-node-1", 1, 10),
			newer:              [][]byte{secondRegistration},
			alsoIfNeverApplied: true,
		},
		"removal of any registration": {
			old:                EncodeDeregister("mp-node-1", 0, 10),
			newer:              [][]byte{secondRegistration},
			alsoIfNeverApplied: true,
		},
		"forgetting": {
			old:   EncodeForget("mp-node-1", 10),
			newer: [][]byte{oldEvents(0, []directory.Batch{onDisk})},
		},
		"quota": {
			old:   EncodeQuota("a", 1),
			newer: [][]byte{EncodeQuota("a", 2)},
		},
		"removed quota": {
			old:   EncodeQuota("a", 1),
			newer: [][]byte{EncodeQuota("a", directory.NoQuota)},
		},
		"no quota": {
			old:   EncodeQuota("a", directory.NoQuota),
			newer: [][]byte{EncodeQuota("a", 2)},
		},
		"default quota": {
			old:   EncodeDefaultQuota(1),
			newer: [][]byte{EncodeDefaultQuota(2)},
		},
		"chunk size": {
			old:   EncodeChangeChunkSize(1, true),
			newer: [][]byte{EncodeChangeChunkSize(2, true)},
		},
		"pin": {
			old:   EncodePins(7, samplePins, 1),
			newer: [][]byte{EncodePins(8, samplePins, 0)},
		},
		"unpin": {
			old:   EncodePins(7, samplePins, 0),
			newer: [][]byte{EncodePins(8, samplePins, 1)},
		},
	} {
		for _, applied := range []bool{true, !c.alsoIfNeverApplied} {
			r := newReplica()
			old := WithIdempotencyKey(1, c.old)
			if applied {
				r.apply(old)
			}
			for i, entry := range c.newer {
				r.apply(WithIdempotencyKey(uint64(2+i), entry))
			}
			before := r.digest()
			if err, bad := r.apply(old).(error); bad || r.digest() != before {
				t.Errorf("%s, applied before: %t: got a changed digest or error %v, want no effect", name, applied, err)
			}
		}
	}
}

func TestGuard_RegistrationsStayOrderedDespiteClockSkew(t *testing.T) {
	const hour registry.Micros = 3600e6
	r := newReplica()
	d := r.plane.Directory
	register := func(lease uint64, at registry.Micros, want directory.RegisterResult) {
		t.Helper()
		got, err := DecodeRegistered(r.apply(WithIdempotencyKey(lease, registerAt(lease, at))))
		if s, _ := d.Server("mp-node-1"); err != nil || got != want || (s.RegistrationID == lease) == want.Late {
			t.Errorf("registration %d: got %+v, error %v and current registration %d, want %+v", lease, got, err,
				s.RegistrationID, want)
		}
	}
	register(1, 5*hour, directory.RegisterResult{})
	register(1, 5*hour, directory.RegisterResult{}) // a duplicate

	// A clock that is slightly behind needs NextChangeTime.
	register(2, 5*hour-9, directory.RegisterResult{Late: true})
	register(3, d.NextChangeTime("mp-node-1", 5*hour-9), directory.RegisterResult{Again: true})
	register(1, 5*hour, directory.RegisterResult{Late: true})
	if at := d.NextChangeTime("mp-node-1", hour); at != hour {
		t.Errorf("got time %d after a clock that was far ahead, want %d", at, hour)
	}
	register(4, hour, directory.RegisterResult{Again: true})
}

func TestGuard_DuplicateReturnsAUsableResult(t *testing.T) {
	r := newReplica()
	for i := range directory.MaxQuotas - 1 {
		r.plane.Directory.SetQuota(fmt.Sprint(i), 1)
	}
	for range 2 {
		if _, err := DecodeQuota(r.apply(WithIdempotencyKey(1, EncodeQuota("last", 1)))); err != nil {
			t.Error(err)
		}
		if _, err := DecodeQuota(r.apply(WithIdempotencyKey(2, EncodeQuota("one more", 1)))); !errors.Is(err, ErrFull) {
			t.Errorf("got error %v, want %v", err, ErrFull)
		}
		size, err := DecodeBound(r.apply(WithIdempotencyKey(3, EncodeChangeChunkSize(64, false))))
		if size != 64 || err != nil {
			t.Errorf("got chunk size %d and error %v, want 64", size, err)
		}
	}
}
