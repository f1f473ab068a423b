package purge

import (
	"cmp"
	"fmt"
	"strings"
)

// Report is a purge as the REST API presents it.
type Report struct {
	// Salt and Model are nil if the purge does not filter by them.
	Salt  *string `json:"cache_salt"`
	Model *string `json:"model_name"`
	Force bool    `json:"force"`
	// Phase is "survey", "delete", "erase" or "verify".
	Phase        Phase           `json:"phase"`
	DeletedKeys  int64           `json:"deleted_keys"`
	DeletedBytes int64           `json:"deleted_bytes"`
	LeftKeys     int64           `json:"left_keys"`
	LeftBytes    int64           `json:"left_bytes"`
	ReleasedPins int64           `json:"released_pins"`
	Obstacles    []FindingReport `json:"obstacles"`
	Warnings     []FindingReport `json:"warnings"`
	Verified     bool            `json:"verified"`
	Unverified   []string        `json:"unverified"`
	// The next three fields are omitted from lists of operations.
	Scope            string       `json:"scope,omitzero"`
	Inspected        []Inspection `json:"inspected,omitzero"`
	InspectedOmitted int          `json:"inspected_omitted,omitzero"`
	// FailureReason and Error are empty unless the purge has failed.
	FailureReason string `json:"failure_reason,omitempty"`
	Error         string `json:"error,omitempty"`
}

// FindingReport is a Finding with its explanation.
type FindingReport struct {
	Reason  string `json:"reason"`
	Subject string `json:"subject"`
	Keys    int64  `json:"keys"`
	Detail  string `json:"detail"`
	Advice  string `json:"advice"`
}

// NewReport returns the report of a purge, without its failure, scope and inspections.
func NewReport(spec Spec, p *Progress) Report {
	r := Report{
		Force: spec.Force, Phase: cmp.Or(p.Phase, "survey"), ReleasedPins: p.ReleasedPins,
		DeletedKeys: p.DeletedKeys, DeletedBytes: p.DeletedBytes, LeftKeys: p.LeftKeys, LeftBytes: p.LeftBytes,
		Obstacles: Explain(p.Obstacles), Warnings: Explain(p.Warnings),
		Verified: p.Verified, Unverified: append([]string{}, p.Unverified...),
	}
	if spec.BySalt {
		r.Salt = &spec.Salt
	}
	if spec.Model != "" {
		r.Model = &spec.Model
	}
	return r
}

const inspectionAdvice = "for a disk, purge again while kvctrld agent runs next to its server, and if the agent " +
	"cannot confirm the directory, first run kvctrld scan DIR --instance ID --force there; " +
	"check any other storage yourself"

// explanations holds, by reason, the text that follows the subject, and the advice.
var explanations = map[string]struct{ detail, advice string }{
	ServerUnreachable: {"cannot be reached",
		"start the MP server, or run kvctrld forget ID --storage if its disk has been destroyed"},
	DeleteFailed: {"refuses deletes", "check the MP server's log"},
	DeletesPaused: {"gets no deletes while the replicas' states differ",
		"resolve the problem that kvctrld status reports, and purge again"},
	Locked: {"keeps keys that an engine is using",
		"stop the traffic; if there is none, a failed request has left locks that LMCache releases after five " +
			"minutes, so purge again then, or use --force"},
	Unmanaged: {"cannot be emptied through LMCache",
		"change the server's adapters as described, or delete the files by hand, and purge again"},
	Unconfirmed: {"accepts deletes but does not report them",
		"check that the MP server can delete from it and can send events; if a disk's files are gone, run kvctrld " +
			"scan; if a store such as Redis has evicted the keys, finish the purge unverified with --force"},
	Pinned:      {"pins protect some of the chunks", "release the pins, or use --force"},
	StoredAgain: {"keeps receiving matching chunks", "stop the traffic of the tenant or model"},
	StillPresent: {"still has matching chunks after repeated deletes",
		"stop the traffic, and check that the MP server can delete from this storage"},
	IndexIncomplete: {"may hold chunks whose reports were lost",
		"restart the MP server (for L1) or run kvctrld scan (for a disk), and purge again"},
	ReportsDelayed: {"has a backlog of reports, which may name more chunks",
		"wait until its agent or Kafka has caught up, and purge again"},
	ReplicaUnreachable: {"has not confirmed that it has erased the token IDs",
		"start the replica, which then erases them by itself, or remove it and destroy its data directory"},
	ErasureFailed: {"cannot erase the token IDs", "check the replica's log and its free disk space"},
	NotConfirmed: {"has not confirmed some deletes, so those chunks may remain",
		inspectionAdvice},
	NotListed: {"has not been listed or scanned, or has leftover files, so unindexed files are not covered",
		inspectionAdvice},
	NotVerified: {"could not be checked, so chunks may remain in its memory",
		"restart the MP server with its metrics enabled, and purge again"},
	ServerExpired: {"has expired, so chunks that only it holds may remain",
		"if the server is still running, purge again when it is back"},
	ReportsLost: {"has missing reports, so the chunks in them may remain",
		inspectionAdvice},
	LeftoverFiles: {"has files that may hold matching data, and that the MP server cannot delete",
		"delete them on the server's machine, or move them out of the directory, and purge again"},
	AmbiguousName: {"has objects that may be this model's, because some stores change the slashes in a name",
		"unless a different model needs them, purge the listed name and any other spelling of it too"},
	EngineCache: {"still holds matching blocks in its own caches", "restart the engine"},
	InProcessEngines: {"a purge does not cover in-process engines, whose chunks may match",
		"kvctrld clear INSTANCE empties an engine's CPU cache; to erase everything, stop the engine and delete its " +
			"local_disk directory and its remote storage"},
	NothingMatched: {"no chunk or pin matched",
		"unless you have purged them before, check the spelling; names must match exactly"},
}

// String describes the finding in one line.
func (f Finding) String() string {
	subject := f.Subject
	switch f.Reason {
	case ReplicaUnreachable, ErasureFailed:
		subject = "replica " + subject
	case EngineCache:
		subject = "engine " + subject
	}
	text := strings.TrimSpace(subject + " " + cmp.Or(explanations[f.Reason].detail, f.Reason))
	if f.Keys > 0 {
		text += fmt.Sprintf(" (%d keys)", f.Keys)
	}
	return text
}

// formerStore splits a warning about a store that its server no longer uses. No scan can reach such a store, so the
// warning carries its own remedy. Only that text distinguishes it in the stored records.
func (f Finding) formerStore() (cause, remedy string, found bool) {
	cause, remedy, _ = strings.Cut(f.Error, "; ")
	return cause, remedy, f.Reason == NotListed && strings.Contains(remedy, "kvctrld forget")
}

// Explain adds the explanations to findings. The result is never nil.
func Explain(findings []Finding) []FindingReport {
	reports := make([]FindingReport, len(findings))
	for i, f := range findings {
		reports[i] = FindingReport{
			Reason: f.Reason, Subject: f.Subject, Keys: f.Keys, Detail: f.String(),
			Advice: explanations[f.Reason].advice,
		}
		if cause, remedy, found := f.formerStore(); found {
			reports[i].Detail = f.Subject + ": " + cause
			reports[i].Advice = remedy
		} else if f.Error != "" {
			reports[i].Detail += ": " + f.Error
		}
	}
	return reports
}
