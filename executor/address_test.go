package executor

import (
	"errors"
	"testing"
)

// No command or health check is sent to an address that may lead to another engine, and no refusal is logged.
func TestDo_ConflictingAddresses(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		a := f.startEngine("a", replyTokens(8))[0]
		copied := f.startEngine("copied", replyTokens(8))[0]
		twin := f.startEngine("twin", replyTokens(8))[0]
		f.register("copied", 0, copied.port, a.peerURL())
		f.register("other twin", 0, twin.port, "")
		wantRefusal := func(err error, code string) {
			t.Helper()
			if refusal, ok := errors.AsType[*PlanError](err); !ok || refusal.Code != code {
				t.Errorf("got %v, want a refusal with the code %s", err, code)
			}
		}

		before := f.log.Registry().Digest()
		for _, c := range []Command{clearOf("twin"), pinOf("other twin", 8), moveOf("twin", "a", 8)} {
			_, err := f.do(c)
			wantRefusal(err, "address_shared")
		}
		_, err := f.exec.Health(t.Context(), "twin", 0)
		wantRefusal(err, "address_shared")
		_, err = f.do(moveOf("a", "copied", 8))
		wantRefusal(err, "wrong_p2p_address")

		for _, w := range []*worker{a, copied, twin} {
			w.wantRequests(t, 0)
		}
		if f.log.Registry().Digest() != before {
			t.Error("got a new digest, want the state unchanged")
		}
		for claim := range f.log.Registry().Claims() {
			lacksCommandHint := claim.Instance == "twin" && claim.CommandRefused == 0
			lacksMoveHint := claim.Instance == "copied" && claim.MoveRefused == 0
			if lacksCommandHint || lacksMoveHint {
				t.Errorf("got %+v, want the refusal in its hints", claim)
			}
		}
	})
}

// An engine that restarts with a new ID gets commands at once, although its predecessor is still registered.
func TestDo_ReusedAddress(t *testing.T) {
	inVirtualTime(t, Options{}, func(t *testing.T, f *fixture) {
		w := f.startEngine("old", replyTokens(8))[0]
		f.registerAt("new", "127.0.0.1", w.port)
		if _, err := f.do(clearOf("old")); !isA[*PlanError](err) {
			t.Errorf("got %v, want a refusal", err)
		}
		w.wantRequests(t, 0)
		f.wantDone(pinOf("new", 8), 8)
	})
}
