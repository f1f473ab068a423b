package wire

import (
	"fmt"
	"testing"
)

func TestReadEvents_ParentHashIsAnOptionalHint(t *testing.T) {
	const entry = `"key":{"chunk_hash_hex":"0b","model_name":"m","kv_rank":0},"size_bytes":1,"token_ids":[7],` +
		`"token_offset":1`
	for value, want := range map[string]string{`"0a"`: "\x0a", `""`: "", `"xy"`: "", `null`: "", `[12]`: ""} {
		hint := `"parent_hash_hex":` + value
		// The scanner reads the first order of fields, and the general decoder the second.
		for _, fields := range []string{entry + "," + hint, hint + "," + entry} {
			body := fmt.Appendf(nil, `{"batches":[{"instance_id":"a","incarnation":1,"seq":1,"event_type":"store",`+
				`"tier":"l1","backend":"dram","entries":[{%s}]}]}`, fields)
			batches, err := ReadEvents(body, func([]byte) bool { return true })
			if err != nil {
				t.Fatalf("%s: %v", fields, err)
			}
			if got := batches[0].Contents[0]; string(got.Parent) != want || got.ParentKnown {
				t.Errorf("%s: got %x (known: %t), want the unverified %x", fields, got.Parent, got.ParentKnown, want)
			}
		}
	}
}
