package registry

import (
	"strings"
	"testing"
)

func TestOptions_Validate(t *testing.T) {
	if err := (Options{}).Validate(); err != nil {
		t.Errorf("the zero value: %v", err)
	}
	if err := (Options{}).withDefaults().Validate(); err != nil {
		t.Errorf("the defaults: %v", err)
	}
	for want, o := range map[string]Options{
		"a bound is -8": {MaxEvents: 5, MaxSyncEvicts: -8}, "SyncThreshold is 1.5": {SyncThreshold: 1.5},
		"shards 3": {Shards: 3},
	} {
		if err := o.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v, want %q", err, want)
		}
	}
}

func TestFullSync_Missing(t *testing.T) {
	announced := func(n int64) *fullSync { return &fullSync{SyncState: SyncState{BatchCount: n}} }
	y := announced(MaxSyncBatches)
	for _, id := range []int64{-1, MaxSyncBatches, 1 << 62, -1 << 63} {
		y.markReceived(id)
	}
	if y.missing() != MaxSyncBatches {
		t.Fatalf("%d missing of all", y.missing())
	}
	for _, id := range []int64{0, 63, 64, 64, MaxSyncBatches - 1} {
		y.markReceived(id)
	}
	if y.missing() != MaxSyncBatches-4 || len(y.Received.words) != 3 {
		t.Errorf("%d missing in %d words", y.missing(), len(y.Received.words))
	}
	list := y.firstMissing(MaxMissingListed)
	if len(list) != MaxMissingListed || list[0] != 1 || list[61] != 62 || list[62] != 65 {
		t.Errorf("%d listed: %v", len(list), list[:64])
	}
	small := announced(3)
	small.markReceived(1)
	if got := small.firstMissing(10); len(got) != 2 || got[0] != 0 || got[1] != 2 {
		t.Errorf("missing %v, want [0 2]", got)
	}
	small.markReceived(0)
	small.markReceived(2)
	if got := small.firstMissing(10); len(got) != 0 {
		t.Errorf("missing %v, want none", got)
	}
}
