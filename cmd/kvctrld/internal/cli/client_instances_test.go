package cli

import (
	"encoding/json"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
)

func TestHealth_FailsForAnUnknownEngine(t *testing.T) {
	r := startFakeReplica(t, 200, map[string]string{"/health": `{"error_codes":{}}`})
	checkExit(t, exitFailed, `no engine "i" is registered`, "health", "i", "--addr", r.URL)
}

func TestFormatTierUsage_LabelsBackendsAndShowsSmallAmounts(t *testing.T) {
	var usage api.Usage
	if err := json.Unmarshal([]byte(`{"modules":[
		{"tier":"l1","backend":"dram","used_bytes":0,"capacity_bytes":402653184},
		{"tier":"l2","backend":"fs","used_bytes":1048576},
		{"tier":"l2","backend":"p2p"},
		{"tier":"l2","backend":"s3","used_bytes":1073741823,"capacity_bytes":13421772800}]}`), &usage); err != nil {
		t.Fatal(err)
	}
	for tier, want := range map[string]string{
		"l1": "0.0 of 0.375", "l2": "0.000977 (fs), 1.0 of 12.5 (s3)", "l3": "-",
	} {
		if got := formatTierUsage(usage, tier, nil); got != want {
			t.Errorf("%s: got %q, want %q", tier, got, want)
		}
	}
}

func TestFormatPlugin(t *testing.T) {
	for protocol, want := range map[int64]string{
		0:                          "version unknown",
		pluginwire.SeparatesScopes: "outdated",
		pluginwire.OldestSupported: "outdated",
		pluginwire.Fences:          "outdated",
		pluginwire.Current:         "yes",
		pluginwire.Current + 1:     "yes",
	} {
		if got := formatPlugin(true, protocol, pluginwire.IsOutdated(protocol)); got != want {
			t.Errorf("protocol %d: got %q, want %q", protocol, got, want)
		}
	}
	if got := formatPlugin(false, 0, false); got != "no" {
		t.Errorf("without the plugin: got %q, want no", got)
	}
}
