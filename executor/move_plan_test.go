package executor

import "testing"

var tooSmall = room{instance: "x", need: 4, free: 3, chunkSize: 256}

func TestDecideMove(t *testing.T) {
	old := oldEngineFacts{involved: true}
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
		{"old engine", moveFacts{old: old}, copyOnly, oneMove},
		{"old engine with only a disk", moveFacts{old: old, destHasCPUCache: no}, copyOnly, copyOnly},
		{"old engine, one rank has it", moveFacts{old: oldEngineFacts{true, true, false}}, copyOnly, copyOnly},
		{"old engine has it", moveFacts{old: oldEngineFacts{true, true, true}}, sendNothing, sendNothing},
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

func TestDecideMove_EveryCombination(t *testing.T) {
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
		oldEngineFacts{true, false, false}, oldEngineFacts{true, true, false}, oldEngineFacts{true, true, true})

	for _, f := range all {
		m := decideMove(f)
		want := func(rule string, applies, holds bool) {
			if applies && !holds {
				t.Fatalf("got %+v for %+v, want: %s", m, f, rule)
			}
		}
		sends := m.strategy != refuse && m.strategy != sendNothing
		deletes := m.strategy == oneMove || m.strategy == copyAndDelete
		loadsAndLeaks := sends && f.fromDisk && !f.sourcePlugin && !m.readsCPU
		sourceFull, destFull := !f.sourcePlugin && f.sourceRoom == tooSmall, !f.destPlugin && f.destRoom == tooSmall

		want("a reason", true, m.reason != "")
		want("a cause only for a refusal", true, (m.cause != "") == (m.strategy == refuse))
		want("no move of compressed chunks", f.compressedOn != "", m.cause == CauseCompressed)
		want("a refusal only on evidence", m.strategy == refuse,
			f.compressedOn != "" || f.destStalled || sourceFull || destFull)
		want("nothing only on evidence", m.strategy == sendNothing && !f.old.involved, f.destHasPrompt == yes)
		want("no delete in a copy", !f.deletes, !deletes)
		want("no transfer to a full or stalled destination", destFull || f.destStalled, !sends)
		want("no load on a full source", loadsAndLeaks, !sourceFull)
		want("no second load", loadsAndLeaks, !f.loadedByMove && m.strategy != copyAndDelete)
		want("no second message to an old engine", f.old.involved, m.strategy != copyAndDelete)
		want("no empty transfer to an old engine", f.old.allTransfersEmpty, !sends)
		if !f.tooShort {
			want("no delete from another location", m.readsCPU, !deletes)
			want("no blind delete without a CPU cache", f.destHasCPUCache == no && !f.destPlugin, m.strategy != oneMove)
			want("a confirmed move with the plugin",
				f.deletes && f.sourcePlugin && f.destPlugin && !f.old.involved && f.compressedOn == "" &&
					!f.destStalled,
				m.strategy == copyAndDelete)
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
