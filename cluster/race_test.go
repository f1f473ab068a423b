//go:build race

package cluster

import "testing"

// skipAddressChangeUnderRace skips a test in which a member's address changes while the leader replicates to it. Raft
// then replaces the member, and reads its ID without the lock (updateLastAppended in v1.7.3). The race is harmless,
// because the ID does not change.
func skipAddressChangeUnderRace(t *testing.T) {
	t.Skip("raft replaces a member whose address changes, and reads it without a lock")
}

// skipManyTimersUnderRace skips a test that fires hundreds of thousands of timers in one synctest bubble. In one of
// twenty such runs, the race detector of Go 1.26.8 crashes (SIGSEGV outside of Go code, on g0).
func skipManyTimersUnderRace(t *testing.T) {
	t.Skip("the race detector crashes at times when so many timers fire in a synctest bubble")
}
