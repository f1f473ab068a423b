package directory

import (
	"slices"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

// This file holds optional extensions of DeleteObserver. Like all observers, they do not affect the state.

// StreamObserver is a DeleteObserver that also follows the event streams of the servers that it observes.
type StreamObserver interface {
	DeleteObserver
	// BatchApplied is called after a batch was applied and its deletes were passed to Deleted. stream is the state of
	// the server's event stream after the batch. The batch is valid only during the call.
	BatchApplied(b *Batch, stream StreamState)
}

// RepairObserver is a DeleteObserver that is also notified of chunks that enter the L1 index without a store event.
type RepairObserver interface {
	DeleteObserver
	// Repaired is called for each chunk of which an L1Repair is about to add a key. The hash is valid only during the
	// call. Repaired must not call the Directory.
	Repaired(server string, space chunks.Namespace, hash []byte)
}

// notifyStreamObservers passes an applied batch to each StreamObserver of the batch's server.
func (d *Directory) notifyStreamObservers(b *Batch) {
	observers := d.deleteObservers.Load()
	if observers == nil {
		return
	}
	for _, observer := range *observers {
		if follower, ok := observer.(StreamObserver); ok && observer.Observes(b.Instance) {
			stream, _ := d.StreamState(b.Instance)
			follower.BatchApplied(b, stream)
		}
	}
}

// notifyRepairObservers passes the keys that an L1Repair adds to each RepairObserver of the server.
func (d *Directory) notifyRepairObservers(server string, added KeySet) {
	observers := d.deleteObservers.Load()
	if observers == nil {
		return
	}
	for _, observer := range *observers {
		repairObserver, ok := observer.(RepairObserver)
		if !ok || !observer.Observes(server) {
			continue
		}
		for _, run := range added.Runs {
			family := &added.Families[run.Family]
			for hash := range slices.Chunk(run.Hashes, family.Width) {
				repairObserver.Repaired(server, family.Namespace(), hash)
			}
		}
	}
}
