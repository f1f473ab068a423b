package servers

import (
	"reflect"
	"strings"
	"testing"
)

// apidiff does not look behind an alias of an internal type, so this test keeps the members of those types as released.
func TestAliases_HaveExactlyTheReleasedMembers(t *testing.T) {
	for _, tt := range []struct {
		pointer any
		want    string
	}{
		{new(Client), "Adapters Close CountL1 Delete DiskPaths List Metrics NewProber P2PPeers Prefetch Prefetched " +
			"ProbeL1"},
		{new(Prober), "Result Serve TrackEngines"},
		{new(ProbeResult), "PortError BehindProxy Unhealthy WasReachable Version KeyRejected NoEngines EngineDriven " +
			"LMCacheDriven HasL1Keys HashAlgorithm EvictsFromL2"},
		{new(Deletion), "Keys Tier Force Adapter"},
		{new(Deleted), "Deleted Skipped"},
		{new(Page), "Adapter Shared Entries Next"},
		{new(Prompt), "Model WorldSize Tokens Salt Tags"},
		{new(Submitted), "ID Chunks Status"},
		{new(L1Census), "ResidentKeys LockedKeys LockTTL LRU ServerTime"},
		{new(Moved), "Phase Chunks Loaded Missing Deleted Skipped Error Unconfirmed"},
		{new(Copied), "Copied Left Unsaved Pending AtRisk SavedFraction Restart IndexIncomplete FailureReason Error"},
		{new(Unsaved), "Reason Keys Bytes"},
		{new(Error), "Failure Why Error"},
	} {
		pointer := reflect.TypeOf(tt.pointer)
		var members []string
		for i := range pointer.Elem().NumField() {
			if field := pointer.Elem().Field(i); field.IsExported() {
				members = append(members, field.Name)
			}
		}
		for i := range pointer.NumMethod() {
			members = append(members, pointer.Method(i).Name)
		}
		if got := strings.Join(members, " "); got != tt.want {
			t.Errorf("%v: got the members %q, want %q", pointer.Elem(), got, tt.want)
		}
	}
}
