package jobs

// drainPhase names what a drain is doing, for the debug log. It is not replicated.
type drainPhase string

const (
	// phaseStart waits for the server's first events, and removes what an earlier leader has staged.
	phaseStart drainPhase = "start"
	// phaseSample requests the status of the server and its peers, and waits for the events that preceded it.
	phaseSample drainPhase = "sample"
	// phasePlan scans the directory, evaluates the existing copies and queues the chunks without one.
	phasePlan drainPhase = "plan"
	// phaseCopy has the targets load the queued chunks.
	phaseCopy drainPhase = "copy"
	// phaseProbe makes servers report, if only a new report can show that the index is current.
	phaseProbe drainPhase = "probe"
	// phaseConclude removes staged chunks and stores the verdict.
	phaseConclude drainPhase = "conclude"
)

// enter records the beginning of a phase.
func (d *drain) enter(phase drainPhase) {
	d.Logger.Debug("drain enters a phase", "event_id", d.job.ID, "phase", phase, "previous", d.phase, "passes", d.pass)
	d.phase = phase
}
