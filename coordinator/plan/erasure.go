package plan

import "github.com/kvctrl/kvctrl/coordinator/erasure"

// ConfirmErasure asks every replica whether it has fulfilled a request to erase unused token IDs.
type ConfirmErasure struct {
	Request int64 // from Directory.RequestedErasure

	Replicas []erasure.Confirmation
}

func (*ConfirmErasure) action() {}
