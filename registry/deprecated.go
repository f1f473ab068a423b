package registry

// Deprecated: Use LivenessReport.
type Lease = LivenessReport

// Deprecated: Use ApplyLivenessReport.
func (r *Registry) Lease(l LivenessReport) { r.ApplyLivenessReport(l) }
