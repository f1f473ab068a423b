package simulation

import (
	"maps"
	"time"
)

// damage is the state of a damaged record in the prefix store.
type damage int

const (
	// unnoticed means that the store still lists the chunk. It drops the record at the first read.
	unnoticed damage = iota + 1
	dropped
)

// backgroundFetchDelay is how long the store's own service takes to fetch a dropped record from another replica.
const backgroundFetchDelay = 4 * time.Second

// damagedTokens implements jobs.Tokens with the leader's prefix store. The store is in memory and cannot be damaged, so
// this type hides the damaged records as a store on disk would.
type damagedTokens struct{ *leader }

func (t damagedTokens) Parent(hash string) (parent string, known bool) {
	info, _ := t.directory.Prefixes().Lookup([]byte(hash))
	return string(info.Parent), info.ParentKnown && t.damaged[hash] != dropped
}

func (t damagedTokens) Append(dst []uint32, hash string) []uint32 {
	if t.damaged[hash] == unnoticed {
		t.w.count("damaged token records that a job read")
		t.damaged[hash] = dropped
		t.w.after(backgroundFetchDelay, t.fetchDamagedTokens)
	}
	if t.damaged[hash] != dropped {
		dst, _ = t.directory.Prefixes().AppendTokens(dst, []byte(hash))
	}
	return dst
}

// fetchDamagedTokens gets the dropped records back from the other replicas.
func (l *leader) fetchDamagedTokens() {
	maps.DeleteFunc(l.damaged, func(_ string, state damage) bool { return state == dropped })
}
