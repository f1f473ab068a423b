package fsm

import "github.com/kvctrl/kvctrl/registry"

// Deprecated: Use TypeLivenessReport.
const TypeLease = TypeLivenessReport

// Deprecated: Use EncodeLivenessReport.
func EncodeLease(l registry.LivenessReport) []byte { return EncodeLivenessReport(l) }
