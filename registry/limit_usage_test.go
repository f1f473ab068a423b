package registry

import "testing"

// TestLimitUsage_IsHighBeforeAWorkerIsRejected tests that a limit is reported as nearly reached at 4 of 5, but not at 4
// of 10.
func TestLimitUsage_IsHighBeforeAWorkerIsRejected(t *testing.T) {
	r := New(Options{MaxWorkers: 10, MaxRanks: 5})
	for rank := range int64(4) {
		r.Register(Registration{Instance: "a", Worker: rank, IP: "10.0.0.1", Port: rank, At: 1})
	}
	want := map[string]int64{"workers": 4, "workers_per_engine": 4}
	for _, usage := range r.LimitUsage() {
		if usage.Used != want[usage.Name] || usage.IsHigh() != (usage.Name == "workers_per_engine") {
			t.Errorf("%s: got %d of %d, want %d", usage.Name, usage.Used, usage.Max, want[usage.Name])
		}
	}
}
