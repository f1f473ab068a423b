package api

import (
	"encoding/json"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestSumTier_HasNoCapacityIfABackendWithDataDeclaresNone(t *testing.T) {
	memory, disk := storageModule{Tier: "l1", Used: 7}, storageModule{Tier: "l2", Used: 1, Capacity: 10}
	for want, modules := range map[string][]storageModule{
		`{"used_bytes":0,"capacity_bytes":null}`: {memory},
		`{"used_bytes":2,"capacity_bytes":20}`:   {memory, disk, disk, {Tier: "l2", Backend: "p2p"}},
		`{"used_bytes":4,"capacity_bytes":null}`: {disk, {Tier: "l2", Used: 3}},
	} {
		if got, _ := json.Marshal(sumTier(modules, chunks.L2)); string(got) != want {
			t.Errorf("%+v: got %s, want %s", modules, got, want)
		}
	}
}

func TestFleet_ListsSilentAndDepartedServers(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		r.dir.Register(directory.Registration{ID: "new", IP: "10.0.0.1", HTTPPort: 8080, Lease: 1}, 4)
		r.dir.Chunks().Store(chunks.Holder{Instance: "gone", Tier: chunks.L2, Backend: "fs"},
			[]chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
			[]chunks.Run{{Ranks: 1, Size: 5, Hashes: []byte("12345678")}})

		want(t, r.send(t, "GET", "/fleet/totals", ""), 200, `{"servers_by_state":{"active":1,"departed":1},`+
			`"l1":{"used_bytes":0,"capacity_bytes":null},"l2":{"used_bytes":5,"capacity_bytes":null}}`)
		want(t, r.send(t, "GET", "/fleet/servers?instance_id=other", ""), 404, "")

		var list struct{ Servers []fleetServer }
		if err := json.Unmarshal(r.send(t, "GET", "/fleet/servers", "").Body.Bytes(), &list); err != nil {
			t.Fatal(err)
		}
		if s := list.Servers; len(s) != 2 || s[0].State != stateDeparted || s[0].L2.Used != 5 ||
			s[1].Address != "10.0.0.1:8080" || s[1].UniqueBytes != nil || s[1].Details != nil {
			t.Errorf("got %+v, want a departed server with 5 bytes, and one with unknown unique data", s)
		}
	})
}
