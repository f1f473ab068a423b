package repair_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/client"
)

// dropLeadingSlashes changes a page as MinIO does.
func dropLeadingSlashes(page *client.Page) {
	for i, object := range page.Entries {
		page.Entries[i].Model = strings.TrimLeft(object.Model, "/")
	}
}

func TestRepair_RecognizesAModelWhoseNameTheBucketChanges(t *testing.T) {
	for name, servedFirst := range map[string]bool{"served before the listing": true, "served afterward": false} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, func(t *testing.T, f *fleet) {
				const old = 20
				f.model = "/models/m"
				f.onPage = dropLeadingSlashes
				s := f.addServer(f.newBucket(), true)
				for n := range old {
					s.LeaveFiles(tokens(n), 0)
				}
				f.startRepairer()
				if !servedFirst {
					f.Run(time.Minute)
					if got := f.Directory().Chunks().Models(); !slices.Equal(got, []string{"models/m"}) {
						t.Fatalf("got the models %q before the first request, want the listed name", got)
					}
				}
				s.storeEach(old, old+1)
				f.Run(time.Minute)
				if wrong := s.wrongChunks(0, old+1); len(wrong) > 0 || f.indexed() != old+1 {
					t.Errorf("got %d keys, and the index is wrong about the chunks %v", f.indexed(), wrong)
				}
			})
		})
	}
}

// The bucket keeps names as they are, and also has another fleet's model without the slash.
func TestRepair_LeavesAnotherModelWithTheCleanedNameAlone(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		bucket := f.newBucket()
		f.model = "models/m"
		f.addServer(bucket, true).LeaveFiles(tokens(1), 0)
		f.model = "/models/m"
		s := f.addServer(bucket, true)
		s.storeEach(0, 1)
		f.startRepairer()
		f.Run(2 * time.Minute)
		if wrong := s.wrongChunks(0, 2); len(wrong) > 0 || f.indexed() != 2 {
			t.Errorf("got %d keys, and the index is wrong about the chunks %v", f.indexed(), wrong)
		}
		repairs := f.Directory().RepairState().Repairs
		f.Run(time.Hour)
		if got := f.Directory().RepairState().Repairs; got != repairs {
			t.Errorf("got %d more listings, want none", got-repairs)
		}
	})
}

// The fleet's model has no object in the bucket, so no listing shows that the bucket keeps names as they are.
func TestRepair_DoesNotGuessThatTheBucketChangesNames(t *testing.T) {
	withFleet(t, func(t *testing.T, f *fleet) {
		f.model = "/models/m"
		f.addServer(f.newBucket(), false).storeEach(0, 1)
		f.model = "models/m"
		s := f.addServer(f.newBucket(), true)
		s.LeaveFiles(tokens(1), 0)
		f.startRepairer()
		f.Run(2 * time.Minute)
		if wrong := s.wrongChunks(1, 2); len(wrong) > 0 {
			t.Errorf("the index is wrong about the chunks %v", wrong)
		}
	})
}
