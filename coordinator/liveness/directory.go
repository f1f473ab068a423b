package liveness

import (
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/registry"
)

// serverDirectory is the part of *directory.Directory that a Tracker uses.
type serverDirectory interface {
	ActiveReporters() []directory.Reporter
	HasExpiredStreams(at registry.Micros) bool
	RestoredBelowLevel4() []uint64
	Server(id string) (directory.Server, bool)
	SetSuspects(registrationIDs map[uint64]bool)
	SetUnresponsive(registrationIDs map[uint64]bool)
	State() directory.State
}
