package client

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

// This file handles the servers that only accept a delete, as LMCache's development branch has done since 0.6.0. Their
// response says neither what they have deleted nor which keys were locked, and purges and drains depend on both.

// unsupportedServer is a registration that has only accepted a delete.
type unsupportedServer struct {
	registrationID uint64
	version        string // empty if it is not known
}

func (s unsupportedServer) describe() string {
	return "runs an unsupported version of LMCache (" + cmp.Or(s.version, "unknown") +
		"), which does not report what it has deleted"
}

// unsupportedServers remembers such servers until they register again.
//
// Concurrency: all methods may be called from any goroutine.
type unsupportedServers struct {
	mu   sync.Mutex
	byID map[string]unsupportedServer
}

func (u *unsupportedServers) get(server directory.Server) unsupportedServer {
	u.mu.Lock()
	defer u.mu.Unlock()
	if known := u.byID[server.ID]; known.registrationID == server.RegistrationID {
		return known
	}
	return unsupportedServer{registrationID: server.RegistrationID}
}

func (u *unsupportedServers) set(id string, s unsupportedServer) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.byID[id] = s
}

// refuseAcceptedDelete records a server that has only accepted a delete, and returns the error of that delete.
func (c *Client) refuseAcceptedDelete(ctx context.Context, server directory.Server, resp response) error {
	found := c.unsupported.get(server)
	if found.version == "" {
		// The values of ctx include the gate's trace, which would take this request for the delete.
		plain, cancel := context.WithCancel(context.Background())
		defer cancel()
		defer context.AfterFunc(ctx, cancel)()
		found.version, _ = c.version(plain, server)
	}
	c.unsupported.set(server.ID, found)
	return errorf(plan.BadResponse, "the server %s: %s; the keys may be gone; use LMCache %s",
		found.describe(), resp.detail(), supported.Recommended().LMCache)
}

// UnsupportedServers returns a problem for each server that has only accepted a delete since it registered, and forgets
// the others. lookup returns a server's current registration.
func (c *Client) UnsupportedServers(lookup func(id string) (directory.Server, bool)) (findings []problem.Finding) {
	c.unsupported.mu.Lock()
	defer c.unsupported.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(c.unsupported.byID)) {
		found := c.unsupported.byID[id]
		if server, isRegistered := lookup(id); !isRegistered || server.RegistrationID != found.registrationID {
			delete(c.unsupported.byID, id)
			continue
		}
		findings = append(findings, problem.UnsupportedDeletes.
			New(found.describe()+", so deletes, purges, moves and drains fail").Of(problem.Server, id))
	}
	return findings
}
