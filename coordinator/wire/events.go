package wire

import "github.com/kvctrl/kvctrl/coordinator/directory"

// ReadEvents parses the body of POST /events. The entries of each batch are grouped by chunk.
//
// A store batch's Contents holds the token IDs of the chunks for which wantTokens returns true. If wantTokens is
// nil, no token IDs are kept.
//
// Errors: rest.Faults or *rest.UnparsableBodyError. One invalid batch makes the whole body invalid.
//
// Ownership: the batches do not refer to body.
func ReadEvents(body []byte, wantTokens func(hash []byte) bool) ([]directory.Batch, error) {
	if batches, ok := scanEvents(body, wantTokens); ok {
		return batches, nil
	}
	return decodeEvents(body, wantTokens)
}
