package simulation

import (
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/purge"
	"github.com/kvctrl/kvctrl/coordinator/internal/storage/topology"
	"github.com/kvctrl/kvctrl/internal/sim/mpmodel"
)

// The bucket lists /models/m as models/m. It holds two chunks of each model that no event has reported.
func TestPurge_FindsAModelUnderItsListedName(t *testing.T) {
	const path, listed, other = "/models/m", "models/m", "/models/m2"
	for name, tc := range map[string]struct {
		stored         []string // Models with two chunks that no event has reported.
		served         []string // Models with two reported chunks.
		preservesNames bool
		want           string
		left           int // Objects that remain after the purge.
	}{
		"served": {
			stored: []string{path, other}, served: []string{path, other},
			want: "success", left: 4,
		},
		"never served": {
			stored: []string{path, other}, served: []string{other},
			want: "success, ambiguous_name mp-2/s3 2", left: 6,
		},
		"served under both names": {
			stored: []string{listed, other}, served: []string{path, listed},
			want: "success, ambiguous_name mp-2/s3 4", left: 6,
		},
		// The deletes of the indexed chunks remove every object that shows what kind of store this is.
		"served under both names, which are preserved": {
			served: []string{path, listed}, preservesNames: true,
			want: "success", left: 2,
		},
		"another fleet's model, with names preserved": {
			stored: []string{listed}, served: []string{path}, preservesNames: true,
			want: "success", left: 2,
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newScript(t, "")
			engines := []mpmodel.Engine{{Model: path, Ranks: 1}, {Model: listed, Ranks: 1}, {Model: other, Ranks: 1}}
			config := baseConfig(engines, 1000, objectBytes)
			config.Adapter = "s3"
			config.BufferOnly = true
			server := s.addServer(config)
			server.cleansNames = !tc.preservesNames
			s.oracle.history(server).diskUnknowable = true
			store := func(models []string, firstToken int64) {
				for _, model := range models {
					tokens := make([]int64, 2*chunkSize)
					tokens[0] = firstToken
					p := s.newPrompt(mpmodel.Engine{Model: model, Ranks: 1}, "", tokens)
					server.process.cache.Store(s.time(), p.Prompt)
				}
				s.runFor(3 * time.Second)
			}
			server.reportFault = reportsLost
			server.start()
			s.runFor(10 * time.Second)
			store(tc.stored, 1)
			server.stop(false)
			server.reportFault = reportsDelivered
			server.start()
			s.runFor(10 * time.Second)
			s.repairPool(directory.Pool{Instance: server.id, Backend: "s3"}, false, directory.Begin, directory.Complete)
			// Served models are recorded from the first update of the layout on.
			layout := coordinator.EncodeLayout(topology.Update{})
			s.cluster.submit(func() []byte { return layout }, nil)
			s.runFor(time.Second)
			store(tc.served, 2)

			s.wantPurgeOf(purge.Filter{Model: path}, tc.want)
			s.wantVerification(tc.want == "success")
			s.wantInL2(server, tc.left)
		})
	}
}
