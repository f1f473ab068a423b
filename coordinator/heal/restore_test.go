package heal

import (
	"bytes"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// fleetWithStaleIndex returns a fleet whose index has 10 keys in the pool of server s, which is empty.
func fleetWithStaleIndex(t *testing.T) *fleet {
	f := newFleet(t, 1)
	s := f.add("s", directory.Pool{Instance: "s", Backend: "s3"})
	for number := range 10 {
		f.change(s, number)
	}
	f.report(s, none)
	clear(f.of(s))
	return f
}

func (f *fleet) registerAgain(id string, registrationID uint64) {
	f.commit(coordinator.EncodeRegister(directory.Registration{ID: id, IP: id, HTTPPort: 80, Lease: registrationID}, 0))
}

func TestHealer_DoesNotListUnverifiedServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fleetWithStaleIndex(t)
		f.dir.MarkRestored()
		f.lead()
		defer f.endTerm()
		time.Sleep(10 * time.Minute)
		synctest.Wait()
		if len(f.asked) > 0 || f.copies() != 10 {
			t.Errorf("got requests %v and %d copies, want no request and 10 copies", f.asked, f.copies())
		}
		f.registerAgain("s", 99)
		time.Sleep(time.Minute)
		if got := f.copies(); got != 0 {
			t.Errorf("got %d copies after the server has registered, want 0", got)
		}
	})
}

func TestHealer_RemovesNothingOnListingOfFormerRegistration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fleetWithStaleIndex(t)
		registrationID := uint64(100)
		f.log.SetFault(func(_ context.Context, entry []byte) (bool, error) {
			if bytes.Equal(entry, coordinator.EncodeBarrier()) {
				registrationID++
				f.registerAgain("s", registrationID)
			}
			return true, nil
		})
		f.lead()
		time.Sleep(10 * time.Minute)
		f.endTerm()
		if got := f.copies(); got != 10 || registrationID == 100 {
			t.Errorf("got %d copies after %d barriers, want 10 after at least one", got, registrationID-100)
		}
	})
}
