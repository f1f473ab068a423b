package publish

import (
	"context"
	"errors"
)

var errDisconnectRequested = errors.New("this replica is sending its routers to other replicas")

// DisconnectRouters closes all inbound connections, so that a load balancer can move the routers to a replica with
// newer state. The Publisher keeps accepting connections.
func (p *Publisher) DisconnectRouters() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for cancel := range p.inboundCancels {
		(*cancel)(errDisconnectRequested)
	}
}

// trackInbound returns a context for an inbound connection, which DisconnectRouters cancels. The caller must call
// untrack when the connection has ended.
func (p *Publisher) trackInbound(ctx context.Context) (_ context.Context, untrack func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.inboundCancels == nil {
		p.inboundCancels = map[*context.CancelCauseFunc]struct{}{}
	}
	p.inboundCancels[&cancel] = struct{}{}
	return ctx, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		delete(p.inboundCancels, &cancel)
		cancel(nil)
	}
}
