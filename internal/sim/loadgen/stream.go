package loadgen

import "github.com/kvctrl/kvctrl/internal/lmcache"

// location is where the simulated workers hold their chunks.
const location = "LocalCPUBackend"

// stream generates what one simulated worker reports about its CPU cache: new chunks, and
// now and then the eviction of the oldest one. Keys are computed from their number, so
// nothing needs to be stored.
type stream struct {
	instance string
	row      uint64 // selects the keys; streams with the same row hold the same chunks
	evicts   int    // percentage of evicts among the operations
	capacity uint64 // chunks held before each admit evicts another. 0: no limit

	admitted, evicted uint64 // so far, which is also the number of the next key
	due               int    // evicts still to be sent, in hundredths
}

func (s *stream) held() uint64 { return s.admitted - s.evicted }

// next replaces all operations in m with the stream's next ones.
func (s *stream) next(m *lmcache.BatchedKVOperationMsg) {
	m.InstanceID = s.instance
	m.Location = location
	for i := range m.Operations {
		seq := int64(s.admitted + s.evicted)
		if s.evictNext() {
			m.Operations[i] = lmcache.KVOp{Kind: lmcache.Evict, Key: streamKey(s.row, s.evicted), Seq: seq}
			s.evicted++
		} else {
			m.Operations[i] = lmcache.KVOp{Kind: lmcache.Admit, Key: streamKey(s.row, s.admitted), Seq: seq}
			s.admitted++
		}
	}
}

func (s *stream) evictNext() bool {
	if s.capacity > 0 && s.held() >= s.capacity {
		return true
	}
	s.due += s.evicts
	if s.due >= 100 && s.held() > 0 {
		s.due -= 100
		return true
	}
	return false
}

// streamKey returns a key that is spread like a hash (splitmix64).
func streamKey(row, n uint64) lmcache.Key {
	z := row + (n+1)*0x9e3779b97f4a7c15
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return lmcache.Key(z ^ z>>31)
}
