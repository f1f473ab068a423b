package prefixstore

import "context"

// FetchMissing fetches missing content from the other replicas at once, instead of at the next round of Serve. It
// returns when the peers have nothing more, or ctx ends. It does nothing unless Serve has been given peers.
func (s *Store) FetchMissing(ctx context.Context) {
	s.maintenance.mu.Lock()
	o := s.maintenance.options
	s.maintenance.mu.Unlock()
	for o.Peers != nil && ctx.Err() == nil && s.hasRoomForSegment() {
		peers := o.Peers()
		if len(peers) == 0 {
			return
		}
		if fetched, _ := s.Fetch(ctx, o.Source.ChunksInUse(), peers); fetched == 0 {
			return
		}
	}
}
