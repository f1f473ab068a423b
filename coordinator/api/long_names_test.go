package api

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/client"
)

// storeNamed registers the server a with an L2 adapter, and reports a prompt in its L1 for each tenant.
func storeNamed(t *testing.T, c *replicas, adapter, model string, prompt []uint32, salts ...string) {
	t.Helper()
	var entries []string
	for _, salt := range salts {
		for hash := range slices.Chunk((&variantFleet{replicas: c}).hashes(prompt), 32) {
			entries = append(entries, fmt.Sprintf(`{"key":{"chunk_hash_hex":"%x","model_name":%q,"cache_salt":%q,`+
				`"kv_rank":%d},"size_bytes":10}`, hash, model+suffixOf(1), salt, chunks.KVRank(1, 0)))
		}
	}
	mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"127.0.0.1","http_port":1,"chunk_size":4}`)
	mustSend(t, c.all[0], "POST", "/events", fmt.Sprintf(`{"batches":[{"instance_id":"a","incarnation":1,"seq":1,`+
		`"event_type":"config","tier":"l2","backend":%q,"entries":[],"capacity_bytes":0,"capacity_revision":1},`+
		`{"instance_id":"a","incarnation":1,"seq":2,"event_type":"store","tier":"l1","backend":"dram",`+
		`"entries":[%s]}]}`, adapter, strings.Join(entries, ",")))
	time.Sleep(time.Second) // virtual time, in which the replica applies the batches
}

func TestLongNames_AreReportedIfADiskRejectsThem(t *testing.T) {
	longest := "/" + strings.Repeat("m", 255-83-19-5) // Its file names have 255 bytes.
	tests := []struct {
		name, version, adapter, model string
		salts                         []string
		want                          string
	}{
		{"longest name", "0.5.7.post1", "fs", longest, []string{""}, ""},
		{"model", "0.5.7.post1", "fs", longest + "m", []string{""}, "names_too_long!"},
		{"tenant", "0.5.6", "fs_native", longest, []string{"t"}, "names_too_long!"},
		{"one of many tenants", "0.5.7", "fs", longest[:100], append(strings.Split("abcdefghij", ""),
			strings.Repeat("t", 100)), "names_too_long"},
		{"hashed names", "0.6.0", "fs", longest + "m", []string{""}, ""},
		{"bucket", "0.5.7", "s3", longest + "m", []string{""}, ""},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			withVersion := func(o *Options) {
				o.Probe = func(string) client.ProbeResult { return client.ProbeResult{Version: tt.version} }
			}
			withReplicas(t, 1, func(t *testing.T, c *replicas) {
				r := c.all[0]
				storeNamed(t, c, tt.adapter, tt.model, sequence(4), tt.salts...)
				if got := findingCodes(r.api.checkLongNames(r.dir.ServersAt("127.0.0.1", 1))); got != tt.want {
					t.Errorf("got %q, want %q", got, tt.want)
				}
			}, withVersion)
		})
	}
}
