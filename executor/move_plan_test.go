package executor

import "testing"

var (
	tooSmall = room{instance: "x", need: 4, free: 3, chunkSize: 256}

	// Moves that involve an old engine, by how many ranks of the destination already have the prompt.
	oldNoRankHasIt    = oldEngineFacts{involved: true}
	oldOneRankHasIt   = oldEngineFacts{involved: true, anyTransferEmpty: true}
	oldEveryRankHasIt = oldEngineFacts{involved: true, anyTransferEmpty: true, allTransfersEmpty: true}
)

func TestDecideMove(t *testing.T) {
	for _, tt := range []struct {
		name               string
		facts              moveFacts
		wantCopy, wantMove strategy
	}{
		{"from CPU", moveFacts{}, copyOnly, copyAndDelete},
		{"from CPU, already there", moveFacts{destHasPrompt: yes}, copyOnly, copyAndDelete},
		{"too short to confirm", moveFacts{tooShort: true}, copyOnly, oneMove},
		{"compressed", moveFacts{compressedOn: "x", sourcePlugin: true}, refuse, refuse},
		{"full destination", moveFacts{destRoom: tooSmall, sourcePlugin: true}, refuse, refuse},
		{"full destination with the plugin", moveFacts{destRoom: tooSmall, destPlugin: true}, copyOnly, copyAndDelete},
		{"from disk", moveFacts{fromDisk: true, destHasCPUCache: yes}, copyOnly, oneMove},
		{"from disk to a new engine", moveFacts{fromDisk: true}, copyOnly, copyOnly},
		{"from disk to a new engine with the plugin", moveFacts{fromDisk: true, destPlugin: true}, copyOnly, oneMove},
		{"from disk, already there", moveFacts{fromDisk: true, destHasCPUCache: yes, destHasPrompt: yes},
			sendNothing, oneMove},
		{"from the disk of a full source", moveFacts{fromDisk: true, sourceRoom: tooSmall}, refuse, refuse},
		{"from disk, already loaded", moveFacts{fromDisk: true, sourceRoom: tooSmall, loadedByMove: true},
			copyOnly, copyOnly},
		{"from disk with the plugin", moveFacts{fromDisk: true, sourceRoom: tooSmall, sourcePlugin: true},
			copyOnly, copyAndDelete},
		{"old engine", moveFacts{old: oldNoRankHasIt}, copyOnly, oneMove},
		{"old engine with only a disk", moveFacts{old: oldNoRankHasIt, destHasCPUCache: no}, copyOnly, copyOnly},
		{"old engine, one rank has it", moveFacts{old: oldOneRankHasIt}, copyOnly, copyOnly},
		{"old engine has it", moveFacts{old: oldEveryRankHasIt}, sendNothing, sendNothing},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for deletes, want := range map[bool]strategy{false: tt.wantCopy, true: tt.wantMove} {
				tt.facts.deletes = deletes
				if got := decideMove(tt.facts); got.strategy != want {
					t.Errorf("with deletes = %t: got %+v, want %q", deletes, got, want)
				}
			}
		})
	}
}

// vary returns a copy of each element of all for each value of a field.
func vary[F, T any](all []F, field func(*F) *T, values ...T) (varied []F) {
	for _, f := range all {
		for _, v := range values {
			*field(&f) = v
			varied = append(varied, f)
		}
	}
	return varied
}

// allMoveFacts returns every combination of the facts that decideMove considers.
func allMoveFacts() []moveFacts {
	fits := room{instance: "x", need: 4, free: 4}
	all := []moveFacts{{}}
	all = vary(all, func(f *moveFacts) *bool { return &f.deletes }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.fromDisk }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.sourcePlugin }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.destPlugin }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.tooShort }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.loadedByMove }, false, true)
	all = vary(all, func(f *moveFacts) *bool { return &f.destStalled }, false, true)
	all = vary(all, func(f *moveFacts) *string { return &f.compressedOn }, "", "x")
	all = vary(all, func(f *moveFacts) *fact { return &f.destHasPrompt }, unknown, no, yes)
	all = vary(all, func(f *moveFacts) *fact { return &f.destHasCPUCache }, unknown, no, yes)
	all = vary(all, func(f *moveFacts) *room { return &f.sourceRoom }, room{}, fits, tooSmall)
	all = vary(all, func(f *moveFacts) *room { return &f.destRoom }, room{}, fits, tooSmall)
	all = vary(all, func(f *moveFacts) *oldEngineFacts { return &f.old }, oldEngineFacts{},
		oldNoRankHasIt, oldOneRankHasIt, oldEveryRankHasIt)
	return all
}

// TestDecideMove_EveryCombination checks the rules that every plan must follow.
func TestDecideMove_EveryCombination(t *testing.T) {
	for _, facts := range allMoveFacts() {
		plan := decideMove(facts)
		require := func(rule string, holds bool) {
			if !holds {
				t.Fatalf("got %+v for %+v, want: %s", plan, facts, rule)
			}
		}
		sends := plan.strategy != refuse && plan.strategy != sendNothing
		deletes := plan.strategy == oneMove || plan.strategy == copyAndDelete
		// Only an engine without the plugin runs out of room.
		sourceFull := !facts.sourcePlugin && facts.sourceRoom == tooSmall
		destFull := !facts.destPlugin && facts.destRoom == tooSmall
		compressed := facts.compressedOn != ""

		require("a reason", plan.reason != "")
		require("a cause only for a refusal", (plan.cause != "") == (plan.strategy == refuse))
		if compressed {
			require("no move of compressed chunks", plan.cause == CauseCompressed)
		}
		if plan.strategy == refuse {
			require("a refusal only on evidence", compressed || facts.destStalled || sourceFull || destFull)
		}
		if plan.strategy == sendNothing && !facts.old.involved {
			require("a skipped transfer only on evidence", facts.destHasPrompt == yes)
		}
		if !facts.deletes {
			require("no delete in a copy", !deletes)
		}
		if destFull || facts.destStalled {
			require("no transfer to a full or stalled destination", !sends)
		}
		// A source without the plugin leaks the memory into which it loads chunks from its disk.
		if sends && facts.fromDisk && !facts.sourcePlugin && !plan.readsCPU {
			require("no load on a full source", !sourceFull)
			require("no second load", !facts.loadedByMove && plan.strategy != copyAndDelete)
		}
		if facts.old.involved {
			require("no second message to an old engine", plan.strategy != copyAndDelete)
		}
		if facts.old.allTransfersEmpty {
			require("no empty transfer to an old engine", !sends)
		}

		if facts.tooShort {
			continue // The remaining rules apply only to prompts that are long enough to confirm.
		}
		if plan.readsCPU {
			require("no delete from another location", !deletes)
		}
		if facts.destHasCPUCache == no && !facts.destPlugin {
			require("no unconfirmed delete if the destination has no CPU cache", plan.strategy != oneMove)
		}
		bothHavePlugin := facts.sourcePlugin && facts.destPlugin && !facts.old.involved
		if facts.deletes && bothHavePlugin && !compressed && !facts.destStalled {
			require("a confirmed move with the plugin", plan.strategy == copyAndDelete)
		}
	}
}

func TestReasonToKeep_EveryCombination(t *testing.T) {
	all := []transferFacts{{plan: movePlan{reason: "planned"}}}
	all = vary(all, func(f *transferFacts) *strategy { return &f.plan.strategy }, copyAndDelete, oneMove, copyOnly)
	all = vary(all, func(f *transferFacts) *verdict { return &f.arrival }, missing, doubtful, confirmed)
	all = vary(all, func(f *transferFacts) *fact { return &f.sentAll }, unknown, no, yes)
	all = vary(all, func(f *transferFacts) *bool { return &f.crossed }, false, true)
	all = vary(all, func(f *transferFacts) *bool { return &f.destIsOld }, false, true)
	for _, f := range all {
		isSafe := f.arrival == confirmed && f.sentAll == yes && !f.crossed && !f.destIsOld
		sendsDelete := f.plan.strategy == copyAndDelete && isSafe
		wantDelete := f.plan.strategy == oneMove || sendsDelete
		if reason := reasonToKeep(f); (reason == "") != wantDelete {
			t.Errorf("got the reason %q for %+v, want a delete = %t", reason, f, wantDelete)
		}
	}
}
