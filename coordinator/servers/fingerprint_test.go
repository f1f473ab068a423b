package servers

import (
	"crypto/sha256"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// A retry must be recognized after an upgrade, so these are the texts that release 0.16 hashes.
func TestFingerprint_NeverChanges(t *testing.T) {
	plain := plan.Prompt{Model: "m", WorldSize: 2, Tokens: []int64{1, -2}}
	tagged := plain
	tagged.Salt, tagged.Tags = "<ü>", chunks.NewTags(map[string]string{"b": "\n", "a": "1"})
	deletion := Request{Server: "a", Prompt: plain, Tier: "l1", Force: true}
	move := Move{From: "a", To: "b", Prompt: tagged}
	const start = `{"model_name":"m","world_size":2,"token_ids":[1,-2],"cache_salt":`
	for text, got := range map[string][16]byte{
		`["a",` + start + `""},"l1",true]`:                                        deletion.fingerprint(),
		`["a","b",` + start + `"\u003cü\u003e","tags":{"a":"1","b":"\n"}},false]`: move.fingerprint(),
	} {
		if want := sha256.Sum256([]byte(text)); got != [16]byte(want[:]) {
			t.Errorf("the fingerprint is not that of %s", text)
		}
	}
}
