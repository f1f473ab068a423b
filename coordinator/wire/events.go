package wire

import "github.com/kvctrl/kvctrl/coordinator/directory"

// ReadEvents parses the body of POST /events. The entries of each batch are grouped by chunk.
//
// A store batch's Contents holds the token IDs of the chunks for which wantTokens returns true. If wantTokens is
// nil, no token IDs are kept. It is called once for each chunk of a store batch that has token IDs, in order, and only
// if the body is valid, so it may remember the hashes that it has seen.
//
// Errors: rest.Faults or *rest.UnparsableBodyError. One invalid batch makes the whole body invalid.
//
// Ownership: the batches do not refer to body.
func ReadEvents(body []byte, wantTokens func(hash []byte) bool) ([]directory.Batch, error) {
	if batches, ok := scanEvents(body, wantTokens); ok {
		return batches, nil
	}
	if _, err := decodeEvents(body, nil); err != nil {
		return nil, err
	}
	// Tests check that the scanner accepts every valid body. If it ever misses one, no event may be lost.
	return decodeEvents(body, wantTokens)
}
