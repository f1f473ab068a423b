package httpapi

import (
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// ListedDisk is the disk cache of an engine in GET /instances.
type ListedDisk struct {
	Persistent bool                `json:"persistent"`
	Recovery   pluginwire.Recovery `json:"recovery,omitempty"`
	Chunks     int64               `json:"recovered_chunks"`
	Pins       int64               `json:"recovered_pins"`
}

// diskOf combines the reports of an engine's ranks. It returns nil unless one of them has reported a disk.
func (s *Server) diskOf(engine registry.InstanceInfo) *ListedDisk {
	total := ListedDisk{Persistent: true}
	hasDisk := false
	for _, info := range engine.Workers {
		w, hasReported := s.opts.Reports.Worker(info)
		if !hasReported && info.Liveness == registry.Alive { // It may not have finished.
			total.Recovery = pluginwire.Recovering
		}
		if w.Disk == nil {
			continue
		}
		hasDisk = true
		total.Persistent = total.Persistent && w.Disk.Persistent
		total.Chunks += w.Disk.RecoveredChunks
		total.Pins = max(total.Pins, w.Disk.RecoveredPins) // Each rank has its share of every pin.
		if total.Recovery != pluginwire.Recovering && w.Disk.Recovery != pluginwire.Recovered {
			total.Recovery = w.Disk.Recovery
		}
	}
	if !hasDisk {
		return nil
	}
	return &total
}
