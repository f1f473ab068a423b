package executor

import (
	"context"
	"errors"

	"github.com/kvctrl/kvctrl/internal/health/addresses"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/lmcache/pluginwire"
	"github.com/kvctrl/kvctrl/registry"
)

// Identify finds out whether the process that greets at a worker's command address is that worker. It sends only health
// checks, outside the queues.
//
// The first check names the worker even if that has no plugin. LMCache ignores the name, but another engine's plugin
// rejects it. A worker with a fence must then reject a wrong name, which an unmodified engine in its place would not.
func (e *Executor) Identify(ctx context.Context, w registry.WorkerInfo) addresses.Occupant {
	rejects := func(instance string) (bool, error) {
		reply, err := e.askForHealth(ctx, w, "Identify", lmcache.Fence{Instance: instance, Worker: w.Worker})
		if err != nil {
			return false, err
		}
		m, _ := lmcache.Decode(reply) // Anything else is no rejection.
		failure, isError := m.(*lmcache.ErrorMsg)
		return isError && isFenced(failure.Error), nil
	}
	switch isRejected, err := rejects(w.Instance); {
	case errors.Is(err, errNoHandshake):
		return addresses.Mismatch
	case err != nil:
		return addresses.Unknown
	case isRejected:
		return addresses.Stranger
	case w.PluginProtocol < pluginwire.Fences:
		return addresses.Worker
	}
	switch isRejected, err := rejects("not " + w.Instance); {
	case err != nil:
		return addresses.Unknown
	case isRejected:
		return addresses.Worker
	}
	return addresses.Mismatch
}
