package registry

import (
	"strings"
	"testing"
)

// TestOptions_Validate tests that Validate accepts the defaults, and describes an invalid value.
func TestOptions_Validate(t *testing.T) {
	if err := (Options{}).Validate(); err != nil {
		t.Errorf("zero value: Validate() = %v, want nil", err)
	}
	if err := (Options{}).withDefaults().Validate(); err != nil {
		t.Errorf("defaults: Validate() = %v, want nil", err)
	}
	for want, o := range map[string]Options{
		"a bound is -8": {MaxEvents: 5, MaxSyncEvicts: -8}, "SyncThreshold is 1.5": {SyncThreshold: 1.5},
		"shards 3": {Shards: 3},
	} {
		if err := o.Validate(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}
