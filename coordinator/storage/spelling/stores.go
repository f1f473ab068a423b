package spelling

import (
	"maps"
	"regexp"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/storage/pools"
)

// amazonS3 matches the endpoints of Amazon S3, but not the machines and load balancers in the same domain, which may
// run MinIO.
var amazonS3 = regexp.MustCompile(
	`^([^/]*\.)?s3[a-z0-9-]*(\.dualstack)?(\.[a-z]{2}(-[a-z]+)+-\d+)?(\.vpce)?\.amazonaws\.com(\.cn)?([:/]|$)`)

// Stores remembers how each store treats names. The evidence must outlast a listing, because a purge deletes the
// objects that provide it. The zero value is ready, and is safe for concurrent use.
type Stores struct {
	mu   sync.Mutex
	byID map[storeID]*store
}

// storeID includes the endpoint, because a pool can move to another kind of store.
type storeID struct {
	pool     directory.Pool
	endpoint string
}

type store struct {
	// preservesNames is true for Amazon S3, and for a store that has listed a name that is not normalized.
	preservesNames atomic.Bool
	// normalizesNames is true if the store has listed an indexed key under its normalized name. That can also be
	// another model's object for the same prompt, so preservesNames takes precedence.
	normalizesNames atomic.Bool
}

// Resolver returns a Resolver for a listing of a pool that begins now, through the given server.
func (s *Stores) Resolver(d *directory.Directory, pool directory.Pool, server string) *Resolver {
	isIndexed := func(key chunks.Key) bool { return pool.Has(d.Chunks(), key, new(chunks.Entry)) }
	r := NewResolver(FleetModels(d), isIndexed)
	r.store = s.find(storeID{pool: pool, endpoint: pools.Record(d, server, pool).Location}, d.Pools())
	return r
}

// find returns what is known about a store. When it adds one, it forgets those whose pools no longer exist.
func (s *Stores) find(id storeID, existing []directory.Pool) *store {
	s.mu.Lock()
	defer s.mu.Unlock()
	if known := s.byID[id]; known != nil {
		return known
	}
	if s.byID == nil {
		s.byID = map[storeID]*store{}
	}
	maps.DeleteFunc(s.byID, func(old storeID, _ *store) bool { return !slices.Contains(existing, old.pool) })
	added := new(store)
	added.preservesNames.Store(amazonS3.MatchString(id.endpoint))
	s.byID[id] = added
	return added
}
