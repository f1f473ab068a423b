package mpfsm

import (
	"iter"
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
)

// This file has the log entries and the snapshot block of purges. All of them need format level 5, and the
// verification of a purge level 6.

var purgePhases = []purge.Phase{purge.PhaseSurvey, purge.PhaseDelete, purge.PhaseErase, purge.PhaseVerify}

func purgeSpecFields(f *codec.Fields, s *purge.Spec) {
	f.Flags(&s.BySalt, &s.Force)
	f.Name("salt", &s.Salt)
	f.Name("model", &s.Model)
	f.Require(s.Valid(), "a purge without a tenant or a model")
}

func purgeProgressFields(f *codec.Fields, p *purge.Progress) {
	codec.Enum(f, "purge phase", purgePhases, &p.Phase)
	hasUnverified := len(p.Unverified) > 0
	f.Flags(&p.IndexWasComplete, &p.Verified, &hasUnverified)
	for _, n := range []*int64{&p.DeletedKeys, &p.DeletedBytes, &p.LeftKeys, &p.LeftBytes, &p.ReleasedPins} {
		boundedCount(f, "purge progress", maxJobCount, n)
	}
	findingsFields(f, &p.Obstacles)
	warningsFields(f, p)
	if hasUnverified {
		codec.List(f, "unverified stores", 1, &p.Unverified, func(store *string) { f.Text("store", store) })
		f.Require(len(p.Unverified) > 0 && len(p.Unverified) <= purge.MaxFindings, "%d stores", len(p.Unverified))
	}
}

func findingsFields(f *codec.Fields, findings *[]purge.Finding) {
	codec.List(f, "findings", 4, findings, func(finding *purge.Finding) {
		f.String("reason", maxReasonBytes, &finding.Reason)
		f.Text("subject", &finding.Subject)
		boundedCount(f, "keys", maxJobCount, &finding.Keys)
		f.Text("error", &finding.Error)
	})
	f.Require(len(*findings) <= purge.MaxFindings, "%d findings, limit %d", len(*findings), purge.MaxFindings)
}

// warningsFields stores the pages of the inventory as further warnings. Earlier releases preserve those, so the
// inventory needs no format level.
func warningsFields(f *codec.Fields, p *purge.Progress) {
	asFinding := func(page string) purge.Finding { return purge.Finding{Reason: "inspected", Error: page} }
	stored := slices.Clone(p.Warnings)
	for _, page := range p.Inspected {
		stored = append(stored, asFinding(page))
	}
	findingsFields(f, &stored)
	if f.In == nil {
		return
	}
	n := len(stored)
	for n > 0 && stored[n-1] == asFinding(stored[n-1].Error) {
		n--
	}
	p.Warnings = append(p.Warnings, stored[:n]...)
	for _, page := range stored[n:] {
		p.Inspected = append(p.Inspected, page.Error)
	}
}

// EncodeUpdatePurge is EncodeUpdateJob for a purge.
func EncodeUpdatePurge(id string, status directory.JobStatus) []byte {
	return encode(TypeUpdateJob, version5, &updateJob{id: id, status: status})
}

type purgeStep struct{ directory.PurgeStep }

// EncodePurgeStep returns the entry for directory.Directory.ApplyPurgeStep. It must not exceed fsm.MaxEntry.
func EncodePurgeStep(step directory.PurgeStep) []byte {
	return encode(typePurgeStep, version5, &purgeStep{step})
}

func (e *purgeStep) fields(f *codec.Fields) {
	if f.In != nil {
		e.Holder.Tier = chunks.L1
	}
	f.Name("job id", &e.JobID)
	f.Flags(&e.ReleasePins, &e.Holder.Shared)
	codec.Ints(f, &e.EraseAt)
	f.Require(e.EraseAt >= 0 && e.EraseAt <= maxJobCount, "erasure time %d", e.EraseAt)
	f.Name("server", &e.Holder.Instance)
	f.Name("backend", &e.Holder.Backend)
	keysFields(f, directory.Delete, &e.Absent.Families, &e.Absent.Runs)
}

func (e *purgeStep) apply(d *directory.Directory) fsm.PlaneResult {
	return encodeResult(d.ApplyPurgeStep(&e.PurgeStep), jobVerdictFields)
}

// blockErasure is the kind of the snapshot block with the number of the newest request for an erasure.
const blockErasure = 13

// erasureSection has one block from the first purge on.
var erasureSection = optionalSection{
	kind: blockErasure,
	blocks: func(w *directory.FullState) iter.Seq[func(*codec.Fields)] {
		return func(yield func(func(*codec.Fields)) bool) {
			if w.Erasure != 0 {
				yield(func(f *codec.Fields) { erasureFields(f, w) })
			}
		}
	},
	read: erasureFields,
}

func erasureFields(f *codec.Fields, w *directory.FullState) { f.Count("erasure", &w.Erasure) }
