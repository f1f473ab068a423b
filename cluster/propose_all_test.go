package cluster

import "testing"

func TestProposeAll(t *testing.T) {
	inVirtualTime(t, func(t *testing.T) {
		n := startSingleNode(t, simOptions{})
		applied, err := n.ProposeAll(t.Context(), [][]byte{[]byte("cmd:1"), []byte(failingCommand), []byte("cmd:2")})
		if err != nil || len(applied) != 3 {
			t.Fatalf("got %+v, %v, want three results", applied, err)
		}
		if a := applied; a[0].Index >= a[1].Index || a[1].Index >= a[2].Index || a[1].Result != errCommandFailed {
			t.Errorf("got %+v, want ascending indexes, and errCommandFailed as the second result", applied)
		}

		applied, err = n.ProposeAll(t.Context(), [][]byte{[]byte("cmd:3"), []byte(invalidCommand), []byte("cmd:4")})
		wantErrors(t, "invalid entry", err, ErrInvalid, errInvalidCommand)
		if len(applied) != 1 {
			t.Errorf("got %+v, want only the result before the invalid entry", applied)
		}

		mustClose(t, n)
		_, err = n.ProposeAll(t.Context(), [][]byte{[]byte("cmd:5")})
		wantError(t, "after Close", err, ErrStopped)
	})
}
