package mpfsm

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// sampleMove returns a move between two servers whose registration IDs are their numbers.
func sampleMove(id string, from, to int) directory.Job {
	return directory.Job{
		ID: id, Kind: registry.CommandMove, Fingerprint: [16]byte{1}, Created: 1_760_000_000_000_000,
		Server: sampleProcess(from),
		Move: directory.MoveSpec{
			Target: sampleProcess(to), TimeoutSeconds: 600, ChunkSize: 2, TokenCount: 4,
			Prompt: directory.MovePrompt{
				Namespace: chunks.Namespace{Model: "m", Salt: "tenant-a"}, WorldSize: 1, KVRanks: []int64{0x01000100},
				HashBytes: 8, Tokens: []uint32{1, 300}, Hashes: []byte("hash-001"),
			},
		},
	}
}

func sampleProcess(n int) directory.ServerProcess {
	return directory.ServerProcess{ID: fmt.Sprint("mp-", n), RegistrationID: uint64(n), Incarnation: 1}
}

func sampleDrain(id string, server int) directory.Job {
	return directory.Job{
		ID: id, Kind: registry.CommandDrain, Created: 1_760_000_000_000_000, Server: sampleProcess(server),
		Copy: directory.CopySpec{BytesPerSecond: 1 << 30, MaxRequests: 4, WindowSeconds: 3600, MinSavedPPM: 900_000},
	}
}

func samplePromptPart(id string) directory.PromptPart {
	return directory.PromptPart{
		JobID: id, TokenOffset: 2, HashOffset: 8, Tokens: []uint32{7, 8}, Hashes: []byte("hash-002"),
	}
}

func TestJobEntries_MatchGoldenFiles(t *testing.T) {
	drain := sampleDrain("drain-1", 1)
	status := directory.JobStatus{
		Sequence:     3,
		MoveProgress: directory.MoveProgress{Accepted: true, BaselineTemporary: -1, LoadedKeys: 2},
		CopyProgress: directory.CopyProgress{Surveyed: true, CopiedBytes: 9, SavedBytes: 7, ReportedBytes: 8,
			LeftBytes: 1, Unsaved: []directory.UnsavedChunks{{Reason: "no_room", Keys: 1, Bytes: 5}}},
		Result: directory.JobResult{State: registry.EventFailed, Cause: "below_min_saved", Message: "m", Finished: 9},
	}
	for _, s := range []sample{
		{"create-move", EncodeCreateJob(sampleMove("move-1", 1, 2)), &createJob{job: sampleMove("move-1", 1, 2)}},
		{"create-drain", EncodeCreateJob(drain), &createJob{job: drain}},
		{"job-prompt", EncodeJobPrompt(samplePromptPart("move-1")), &jobPrompt{part: samplePromptPart("move-1")}},
		{"update-job", EncodeUpdateJob("drain-1", status), &updateJob{id: "drain-1", status: status}},
		{"cancel-job", EncodeCancelJob("drain-1", 9), &controlJob{id: "drain-1", action: actionCancel, at: 9}},
		{"job-limits", EncodeJobLimits("drain-1", drain.Copy),
			&controlJob{id: "drain-1", action: actionSetLimits, limits: drain.Copy}},
		{"rebind-job", EncodeRebindJob("drain-1", 7),
			&controlJob{id: "drain-1", action: actionRebind, registrationID: 7}},
	} {
		golden(t, s.name+".v3", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v (%v), want %+v", s.name, got, err, s.want)
		}
	}
}

func TestJobEntries_WithAnAccountNeedVersion7(t *testing.T) {
	drain := sampleDrain("drain-1", 1)
	drain.CopyProgress = directory.CopyProgress{Surveyed: true, SavedBytes: 7, Account: directory.DrainAccount{
		Kept: true, Restart: true, Bytes: 9, Chunks: "abcdefgh", WindowSeconds: 60, StoredBytes: 3,
	}}
	for _, s := range []sample{
		{"create-drain", EncodeCreateJob(drain), &createJob{job: drain}},
		{"update-job", EncodeUpdateJob("drain-1", drain.JobStatus), &updateJob{id: "drain-1", status: drain.JobStatus}},
	} {
		golden(t, s.name+".v7", s.entry)
		if got, err := decoded(s.entry); err != nil || !reflect.DeepEqual(got, s.want) {
			t.Errorf("%s: decoded as %+v (%v), want %+v", s.name, got, err, s.want)
		}
	}
	if _, err := decoded(encode(TypeCreateJob, version5, &createJob{job: drain})); err == nil {
		t.Error("an account was accepted in version 5")
	}
}

// jobReplica returns a replica with the servers mp-1 to mp-4 and the chunk size 2.
func jobReplica() *replica {
	r := newReplica()
	for n := 1; n <= 4; n++ {
		r.apply(EncodeRegister(directory.Registration{ID: fmt.Sprint("mp-", n), RegistrationID: uint64(n)}, 2))
	}
	return r
}

func TestJobs_ApplyChecksAssumptionsOfProposer(t *testing.T) {
	r := jobReplica()
	claim := directory.JobStatus{Sequence: 1, MoveProgress: directory.MoveProgress{ClaimsSource: true}}
	otherSize := sampleMove("other size", 1, 2)
	otherSize.Move.ChunkSize = 4
	reregistered := sampleDrain("reregistered", 1)
	reregistered.Server.RegistrationID = 99
	warm := sampleDrain("warm", 3)
	warm.Kind = registry.CommandWarm
	otherPrompt := sampleMove("other prompt", 2, 1)
	otherPrompt.Move.Prompt.Hashes = []byte("hash-009")

	for _, step := range []struct {
		name  string
		entry []byte
		want  directory.JobVerdict
	}{
		{"a move", EncodeCreateJob(sampleMove("forth", 1, 2)), directory.JobApplied},
		{"the same ID", EncodeCreateJob(sampleDrain("forth", 3)), directory.JobExists},
		{"another chunk size", EncodeCreateJob(otherSize), directory.JobChunkSize},
		{"another registration", EncodeCreateJob(reregistered), directory.JobStale},
		{"the rest of the prompt", EncodeJobPrompt(samplePromptPart("forth")), directory.JobApplied},
		{"the same part again", EncodeJobPrompt(samplePromptPart("forth")), directory.JobStale},
		{"the opposite move", EncodeCreateJob(sampleMove("back", 2, 1)), directory.JobApplied},
		{"an opposite move of another prompt", EncodeCreateJob(otherPrompt), directory.JobApplied},
		{"a move to mp-3", EncodeCreateJob(sampleMove("to mp-3", 4, 3)), directory.JobApplied},
		{"the first claim", EncodeUpdateJob("forth", claim), directory.JobApplied},
		{"the opposite claim", EncodeUpdateJob("back", claim), directory.JobConflict},
		{"the claim for another prompt", EncodeUpdateJob("other prompt", claim), directory.JobApplied},
		{"an older update", EncodeUpdateJob("forth", directory.JobStatus{Sequence: 1}), directory.JobStale},
		{"a drain of mp-3", EncodeCreateJob(sampleDrain("drain", 3)), directory.JobApplied},
		{"a claim with a drained target", EncodeUpdateJob("to mp-3", claim), directory.JobDraining},
		{"a move to a drained server", EncodeCreateJob(sampleMove("late", 1, 3)), directory.JobDraining},
		{"a warm-up of a drained server", EncodeCreateJob(warm), directory.JobDraining},
		{"a cancellation", EncodeCancelJob("drain", 1), directory.JobApplied},
		{"an update after the end", EncodeUpdateJob("drain", directory.JobStatus{Sequence: 9}), directory.JobGone},
	} {
		before := r.digest()
		got, err := DecodeJobVerdict(r.apply(step.entry))
		if err != nil || got != step.want {
			t.Errorf("%s: got the verdict %d (%v), want %d", step.name, got, err, step.want)
		}
		if changed := r.digest() != before; changed != (step.want == directory.JobApplied) {
			t.Errorf("%s: state changed: %t, with the verdict %d", step.name, changed, step.want)
		}
	}
}

func TestJobs_AreLimitedAndExpire(t *testing.T) {
	r := jobReplica()
	for n := range directory.MaxRunningMoves + 1 {
		want := directory.JobApplied
		if n == directory.MaxRunningMoves {
			want = directory.JobLimit
		}
		if got, _ := DecodeJobVerdict(r.apply(EncodeCreateJob(sampleMove(fmt.Sprint(n), 1, 2)))); got != want {
			t.Fatalf("move %d: got the verdict %d, want %d", n, got, want)
		}
	}
	r.apply(EncodeCancelJob("0", 0))
	nextDay := sampleMove("next day", 1, 2)
	nextDay.Created += 25 * 3600e6
	r.apply(EncodeCreateJob(nextDay))
	for id, want := range map[string]bool{"0": false, "1": true, "next day": true} {
		if _, kept := r.plane.Directory.Job(id); kept != want {
			t.Errorf("job %q kept: %t, want %t", id, kept, want)
		}
	}
}

// anyJobEntry returns an entry about one of a few jobs. The jobs name the current registrations.
func anyJobEntry(rnd *rand.Rand, d *directory.Directory) []byte {
	id := fmt.Sprint("job-", rnd.IntN(40))
	process := func() directory.ServerProcess {
		p, _ := d.Process(fmt.Sprint("mp-", rnd.IntN(6)))
		return p
	}
	switch rnd.IntN(8) {
	case 0:
		move := sampleMove(id, 0, 0)
		move.Server = process()
		move.Move.Target = process()
		return EncodeCreateJob(move)
	case 1:
		job := sampleDrain(id, 0)
		job.Server = process()
		job.Kind = jobKinds[1+rnd.IntN(2)]
		return EncodeCreateJob(job)
	case 2:
		return EncodeJobPrompt(samplePromptPart(id))
	case 3:
		return EncodeCancelJob(id, registry.Micros(rnd.IntN(9)))
	case 4:
		return EncodeJobLimits(id, directory.CopySpec{MaxRequests: rnd.Int64N(9)})
	case 5:
		return EncodeRebindJob(id, process().RegistrationID)
	}
	status := directory.JobStatus{Sequence: rnd.Int64N(9)}
	status.MoveProgress.ClaimsSource = rnd.IntN(2) == 0
	status.CopyProgress.CopiedBytes = rnd.Int64N(99)
	if rnd.IntN(4) == 0 {
		status.Result = directory.JobResult{State: registry.EventDone, Finished: 1}
	}
	return EncodeUpdateJob(id, status)
}
