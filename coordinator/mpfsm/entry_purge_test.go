package mpfsm

import (
	"fmt"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/registry"
)

func samplePurge(id string, force bool) directory.Job {
	return directory.Job{
		ID: id, Kind: registry.CommandPurge, Created: 1_760_000_000_000_000,
		Purge: purge.Spec{Filter: purge.Filter{BySalt: true, Salt: "tenant-a", Model: "m"}, Force: force},
	}
}

func TestPurgeEntries_MatchGoldenFiles(t *testing.T) {
	status := directory.JobStatus{Sequence: 2, PurgeProgress: purge.Progress{
		Phase: purge.PhaseErase, IndexWasComplete: true, DeletedKeys: 1, DeletedBytes: 2, LeftKeys: 3, LeftBytes: 4,
		Obstacles: []purge.Finding{{Reason: purge.ServerUnreachable, Subject: "mp-1/fs", Keys: 3, Error: "down"}},
		Warnings:  []purge.Finding{{Reason: purge.NotListed, Subject: "shared/s3"}},
	}}
	step := directory.PurgeStep{
		JobID: "purge-1", ReleasePins: true, EraseAt: 9,
		Holder: chunks.Holder{Instance: "mp-1", Tier: chunks.L1, Backend: "dram"},
		Absent: directory.KeySet{Families: sampleLost.families, Runs: sampleLost.runs},
	}
	for _, s := range []sample{
		{"create-purge", EncodeCreateJob(samplePurge("purge-1", true)), &createJob{job: samplePurge("purge-1", true)}},
		{"update-purge", EncodeUpdatePurge("purge-1", status), &updateJob{id: "purge-1", status: status}},
		{"purge-step", EncodePurgeStep(step), &purgeStep{step}},
	} {
		golden(t, s.name+".v5", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v (%v), want %+v", s.name, got, err, s.want)
		}
	}
	unfiltered := samplePurge("all", true)
	unfiltered.Purge.Filter = purge.Filter{}
	for name, entry := range map[string][]byte{
		"without a filter":    EncodeCreateJob(unfiltered),
		"in an older version": encode(TypeCreateJob, version3, &createJob{job: samplePurge("old", true)}),
	} {
		if _, err := decoded(entry); err == nil {
			t.Errorf("a purge %s was decoded", name)
		}
	}
}

func TestPurgeVerification_MatchesGoldenFiles(t *testing.T) {
	for name, progress := range map[string]purge.Progress{
		"verified":   {Phase: purge.PhaseVerify, IndexWasComplete: true, Verified: true},
		"unverified": {Phase: purge.PhaseVerify, Unverified: []string{"mp-1/fs", "shared/valkey"}},
		"inspected": {
			Warnings: []purge.Finding{{Reason: purge.NothingMatched}},
			Inspected: purge.NewInventory([]purge.Inspection{{
				Server: "mp-1", Storage: "mp-1/fs", Method: purge.ByScan, Location: "/l2", StoreID: "net:1", At: 7,
			}}, 1),
		},
	} {
		want := &updateJob{id: "purge-1", status: directory.JobStatus{Sequence: 2, PurgeProgress: progress}}
		entry := EncodeUpdatePurge(want.id, want.status)
		golden(t, "update-purge-"+name+".v5", entry)
		if got, err := decoded(entry); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: decoded as %+v (%v), want %+v", name, got, err, want)
		}
	}
}

func TestPurge_ChangesOnlyWhatItSelects(t *testing.T) {
	d := &directory.Directory{}
	for n := 1; n <= 2; n++ {
		d.Register(directory.Registration{ID: fmt.Sprint("mp-", n), RegistrationID: uint64(n)}, 2)
	}
	otherModel := sampleMove("other model", 1, 2)
	otherModel.Move.Prompt.Model = "n"
	d.CreateJob(sampleMove("move", 1, 2))
	d.CreateJob(otherModel)
	unsalted := chunks.Key{Hash: []byte("hash-001"), Model: "m", Rank: 0x01000100}
	d.ChangePins(1, []chunks.Key{samplePins[0], unsalted}, +1)

	d.CreateJob(samplePurge("gentle", false))
	if move, _ := d.Job("move"); move.Running() || len(move.Move.Prompt.Tokens) > 0 {
		t.Errorf("the selected move still runs, or keeps its token IDs: %+v", move)
	}
	if move, _ := d.Job("other model"); !move.Running() {
		t.Error("the move of another model was cancelled")
	}
	d.ApplyPurgeStep(&directory.PurgeStep{JobID: "gentle", ReleasePins: true, EraseAt: 100})
	if d.Pinned(samplePins[0]) == 0 {
		t.Error("a purge without force has released a pin")
	}

	d.CreateJob(samplePurge("forced", true))
	d.ApplyPurgeStep(&directory.PurgeStep{JobID: "forced", ReleasePins: true, EraseAt: 50}) // by a slower clock
	job, _ := d.Job("forced")
	if d.Pinned(samplePins[0]) != 0 || d.Pinned(unsalted) != 1 || job.PurgeProgress.ReleasedPins != 1 {
		t.Errorf("want only the tenant's pin released, got %+v", job.PurgeProgress)
	}
	d.CancelJob("forced", 1)
	late := d.ApplyPurgeStep(&directory.PurgeStep{JobID: "forced", EraseAt: 200})
	if late != directory.JobGone || d.RequestedErasure() != 101 {
		t.Errorf("got verdict %d and erasure %d, want JobGone and 101", late, d.RequestedErasure())
	}
}
