package api

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/attached"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestSumTier(t *testing.T) {
	memory := storageModule{Tier: "l1", Used: 7}
	disk := storageModule{Tier: "l2", Used: 1, Capacity: 10}
	unbounded := storageModule{Tier: "l2", Used: 3}
	limited := storageModule{Tier: "l2", Used: 2, Capacity: 10, pool: directory.Pool{Instance: "a", Backend: "fs"}}
	peer := storageModule{Tier: "l2", Backend: "p2p"}
	limits := poolLimits{limited.pool: 4}
	for name, tt := range map[string]struct {
		modules []storageModule
		want    string
	}{
		"no L2": {
			modules: []storageModule{memory},
			want:    `{"used_bytes":0,"capacity_bytes":null,"size_bytes":0,"unbounded_bytes":0}`,
		},
		"L1 and peers do not count": {
			modules: []storageModule{memory, disk, disk, peer},
			want:    `{"used_bytes":2,"capacity_bytes":20,"size_bytes":20,"unbounded_bytes":0}`,
		},
		"a module without a capacity": {
			modules: []storageModule{disk, unbounded},
			want:    `{"used_bytes":4,"capacity_bytes":null,"size_bytes":10,"unbounded_bytes":3}`,
		},
		"a limit below the capacity": {
			modules: []storageModule{disk, limited},
			want:    `{"used_bytes":3,"capacity_bytes":20,"size_bytes":14,"unbounded_bytes":0}`,
		},
	} {
		if got, _ := json.Marshal(sumTier(tt.modules, chunks.L2, limits)); string(got) != tt.want {
			t.Errorf("%s: got %s, want %s", name, got, tt.want)
		}
	}
}

func TestFleet_ListsSilentAndDepartedServers(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		r.dir.Register(directory.Registration{ID: "new", IP: "10.0.0.1", HTTPPort: 8080, RegistrationID: 1}, 4)
		r.dir.Chunks().Store(chunks.Holder{Instance: "gone", Tier: chunks.L2, Backend: "fs"},
			[]chunks.Family{{Model: "m", Ranks: chunks.KVRank(1, 0), Width: 8}},
			[]chunks.Run{{Ranks: 1, Size: 5, Hashes: []byte("12345678")}})
		r.dir.Attached().Track("new")
		r.dir.Attached().Set("new",
			[]attached.Engine{{Model: "qwen", World: 1}, {Model: "llama", World: 1}, {Model: "qwen", World: 2}}, 0)

		want(t, r.send(t, "GET", "/fleet/totals", ""), 200, `{"servers_by_state":{"active":1,"departed":1},`+
			`"l1":{"used_bytes":0,"capacity_bytes":null,"size_bytes":0,"unbounded_bytes":0},`+
			`"l2":{"used_bytes":5,"capacity_bytes":null,"size_bytes":0,"unbounded_bytes":5}}`)
		want(t, r.send(t, "GET", "/fleet/servers?instance_id=other", ""), 404, "")

		var list struct{ Servers []fleetServer }
		if err := json.Unmarshal(r.send(t, "GET", "/fleet/servers", "").Body.Bytes(), &list); err != nil {
			t.Fatal(err)
		}
		if s := list.Servers; len(s) != 2 || s[0].State != stateDeparted || s[0].L2.Used != 5 ||
			s[1].Address != "10.0.0.1:8080" || s[1].UniqueBytes != nil || s[1].Details != nil {
			t.Errorf("got %+v, want a departed server with 5 bytes, and one with unknown unique data", s)
		} else if !slices.Equal(s[1].Models, []string{"llama", "qwen"}) {
			t.Errorf("got models %q, want llama and qwen", s[1].Models)
		}
	})
}

// The page of a drained server must not say both that it can be stopped and that all its data is unique.
func TestFleet_UniqueDataAgreesWithTheDrain(t *testing.T) {
	withP2PFixture(t, func(m *moveFixture, _ func(...string)) {
		m.storePrefix("b", 1, 8)
		want(m.t, m.all[0].send(m.t, "POST", "/instances/a/drain", `{"event_id":"1"}`), 202, "")
		m.keepAlive(40, "a", "b", "c")
		m.storePrefix("b", 3, 4) // Batch 2 is lost.
		m.keepAlive(2, "a", "b", "c")
		var list struct{ Servers []fleetServer }
		body := m.all[0].send(m.t, "GET", "/fleet/servers?instance_id=a", "").Body.Bytes()
		if err := json.Unmarshal(body, &list); err != nil {
			m.t.Fatal(err)
		}
		if a := list.Servers[0]; a.UniqueBytes == nil || (a.State == codeDrained) != (*a.UniqueBytes == 0) {
			m.t.Errorf("got %s, want unique data only if the server is no longer drained", body)
		}
	})
}
