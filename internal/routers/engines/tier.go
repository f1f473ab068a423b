package engines

import (
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/routers/kvevents"
)

// tier is the storage tier of a block copy. It indexes rankCache.blocks.
type tier uint8

// The first three tiers are an engine's local storage, from the fastest to the slowest. Lookups report a prefix length
// for each of them. The other tiers exist only inside the index.
const (
	tierGPU tier = iota
	tierCPU
	tierDisk
	// tierUnconfirmed holds the blocks that were in GPU memory before an event gap. Lookups ignore these blocks, but
	// later events can still refer to their engine hashes.
	tierUnconfirmed
	// tierRemote is shared storage. Its blocks count as tierDisk for all engines that run the same model.
	tierRemote
	// tierConnector holds the L1 chunks that LMCache's connector publishes through the engine's event stream. Their
	// tenant is unknown.
	tierConnector

	numTiers
	numLocalTiers = tierDisk + 1
)

// tierOf returns the tier that an event refers to. An event without a medium refers to GPU memory, and an unknown
// medium counts as disk.
func tierOf(e *kvevents.Event) tier {
	switch {
	case e.Remote, e.Medium == "EXTERNAL": // EXTERNAL is SGLang's name for shared storage
		return tierRemote
	case e.Medium == "", e.Medium == "GPU":
		return tierGPU
	case e.Medium == "CPU", e.Medium == "CPU_PINNED":
		return tierCPU
	}
	return tierDisk
}

// routerTier converts a local tier to routers.GPU, routers.CPU or routers.Disk.
func (t tier) routerTier() routers.Tiers { return 1 << t }
