package cluster

import (
	"testing"
	"time"
)

// TestJoin_AdviceFixesTheError tests that a replica that was started with the wrong flags can join after a restart with
// those that the error names.
func TestJoin_AdviceFixesTheError(t *testing.T) {
	for _, tt := range []struct {
		name            string
		bootstrapExpect int
		join            []string
		needsEmptyDisk  bool
	}{
		{name: "default flags", bootstrapExpect: 1, needsEmptyDisk: true},
		{name: "another cluster's flags", bootstrapExpect: 3, join: []string{"n4", "n5", "n6"}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			inVirtualTime(t, func(t *testing.T) {
				c := newSim(t, simOptions{fakeFSM: true})
				n1, n2, n3 := c.bootstrapThree()
				leader := c.waitLeader()
				n4 := c.addEmpty("n4", tt.bootstrapExpect, tt.join...).start()
				time.Sleep(5 * time.Second)
				_, err := leader.Join(t.Context(), joinRequest(n4))
				wantError(t, "first Join", err, ErrConflict, "--bootstrap-expect 0")

				n4.stop()
				if tt.needsEmptyDisk {
					wantError(t, "first Join", err, ErrConflict, "empty --data-dir")
					n4.disk.wipe()
				}
				n4.bootstrapExpect, n4.join = 0, nil
				n4.start()
				time.Sleep(5 * time.Second)
				if _, err := leader.Join(t.Context(), joinRequest(n4)); err != nil {
					t.Fatalf("Join after following the advice: got %v, want success", err)
				}
				c.waitMembers(n1, n2, n3, n4)
			})
		})
	}
}
