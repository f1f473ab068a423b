package simulation

import (
	"fmt"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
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
			s, server := newBucketScript(t, !tc.preservesNames, path, listed, other)
			s.startWithOldObjects(server, tc.stored...)
			for _, model := range tc.served {
				s.storeInBucket(server, model, "", 2)
			}

			s.wantPurgeOf(purge.Filter{Model: path}, tc.want)
			s.wantVerification(tc.want == "success")
			s.wantInL2(server, tc.left)
		})
	}
}

// newBucketScript returns a script, and a server that keeps the chunks of the given models only in a bucket.
func newBucketScript(t *testing.T, cleansNames bool, models ...string) (*script, *server) {
	s := newScript(t, "")
	var engines []mpmodel.Engine
	for _, model := range models {
		engines = append(engines, mpmodel.Engine{Model: model, Ranks: 1})
	}
	config := baseConfig(engines, 1000, objectBytes)
	config.Adapter = "s3"
	config.BufferOnly = true
	config.ReportsAbsentDeletes = true
	server := s.addServer(config)
	server.cleansNames = cleansNames
	s.oracle.history(server).diskUnknowable = true
	return s, server
}

// storeInBucket stores a prompt of two chunks.
func (s *script) storeInBucket(on *server, model, tenant string, firstToken int64) {
	tokens := make([]int64, 2*chunkSize)
	tokens[0] = firstToken
	on.process.cache.Store(s.time(), s.newPrompt(mpmodel.Engine{Model: model, Ranks: 1}, tenant, tokens).Prompt)
	s.runFor(3 * time.Second)
}

// startWithOldObjects starts a server whose bucket has two objects of each model that no event has reported.
func (s *script) startWithOldObjects(server *server, models ...string) {
	server.reportFault = reportsLost
	server.start()
	s.runFor(10 * time.Second)
	for _, model := range models {
		s.storeInBucket(server, model, "", 1)
	}
	server.stop(false)
	server.reportFault = reportsDelivered
	server.start()
	s.runFor(10 * time.Second)
	s.repairPool(directory.Pool{Instance: server.id, Backend: "s3"}, false, directory.Begin, directory.Complete)
	// Served models are recorded from the first update of the layout on.
	layout := mpfsm.EncodeLayout(topology.Update{})
	s.cluster.submit(func() []byte { return layout }, nil)
	s.runFor(time.Second)
}

// The model has no objects left, so no listing shows that the bucket preserves names.
func TestPurge_RecognizesAnotherModelByItsOwnDeletes(t *testing.T) {
	s, server := newBucketScript(t, false, "/models/m", "models/m")
	s.startWithOldObjects(server, "models/m")
	s.storeInBucket(server, "/models/m", "a", 2)
	s.wantPurgeOf(purge.Filter{BySalt: true, Salt: "a"}, "success")

	s.wantPurgeOf(purge.Filter{Model: "/models/m"}, "success")
	s.wantVerified()
	s.wantInL2(server, 2)
}

func TestPurge_IsNotVerifiedForAPathThatMayLeaveTheBucket(t *testing.T) {
	const model = "../m"
	for name, filter := range map[string]purge.Filter{"model": {Model: model}, "tenant": {BySalt: true}} {
		for _, cleansNames := range []bool{true, false} {
			t.Run(fmt.Sprint(name, " ", cleansNames), func(t *testing.T) {
				s, server := newBucketScript(t, cleansNames, model)
				s.startWithOldObjects(server)
				s.storeInBucket(server, model, "", 2)
				if cleansNames {
					s.wantPurgeOf(filter, "success, not_listed mp-2/s3")
					s.wantUnverified("mp-2/s3")
				} else {
					s.wantPurgeOf(filter, "success")
					s.wantVerified()
				}
			})
		}
	}
}

// Only the first objects show that the bucket preserves names, and only a listing finds the unreported ones.
func TestPurge_IsVerifiedAcrossEmptyPages(t *testing.T) {
	for _, model := range []string{"m", "../m"} {
		t.Run(model, func(t *testing.T) {
			s, server := newBucketScript(t, false, model)
			server.listsEmptyPages = true
			if model == "m" {
				s.startWithOldObjects(server, model)
			} else {
				s.startWithOldObjects(server)
			}
			s.storeInBucket(server, model, "", 2)

			s.wantPurgeOf(purge.Filter{Model: model}, "success")
			s.wantVerified()
			s.wantInL2(server, 0)
		})
	}
}
