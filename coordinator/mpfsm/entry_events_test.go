package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// oldEvents returns the events entry that releases before format level 3 wrote. generation is the generation of
// token IDs (directory.Directory.CurrentGeneration).
func oldEvents(generation uint64, batches []directory.Batch, positions ...directory.Position) []byte {
	return encodeEvents(&events{generation: generation, positions: positions, batches: batches})
}
