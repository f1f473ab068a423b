// Package inspect connects a purge with those who can see what the index cannot: the scan sidecars, and the index of
// the engines' own caches. Its state lives only in the leader's memory. A new leader searches again.
package inspect

import (
	"maps"
	"slices"
	"sync"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/purge"
	"github.com/kvctrl/kvctrl/coordinator/storage/diskscan"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2adapter"
	"github.com/kvctrl/kvctrl/coordinator/storage/spelling"
)

// Inspector holds the open searches of the running purges. Its methods may be called from any goroutine.
type Inspector struct {
	// Spellings holds what the listings of purges have shown about each store's names.
	Spellings spelling.Stores

	directory *directory.Directory

	mu       sync.Mutex
	searches map[string]*search // by job ID
	engines  func(purge.Filter) []purge.Finding
}

type search struct {
	diskscan.Search
	sidecars map[l2adapter.Adapter]Sidecar
}

// Sidecar is what the sidecar of one adapter has sent since a search was opened.
type Sidecar struct {
	// CheckIns grows for as long as the sidecar is running.
	CheckIns int64
	// Result is nil until it has scanned.
	Result *diskscan.SearchResult
}

// New returns an Inspector for the purges in a directory.
func New(d *directory.Directory) *Inspector {
	return &Inspector{directory: d, searches: map[string]*search{}}
}

// Directory returns the directory, for the questions that package pools answers.
func (in *Inspector) Directory() *directory.Directory { return in.directory }

// Open asks the sidecars for a scan, and replaces the purge's previous search. No earlier search may have had the ID.
func (in *Inspector) Open(jobID, searchID string, filter purge.Filter) {
	s := &search{ID: searchID, Model: filter.Model, sidecars: map[l2adapter.Adapter]Sidecar{}}
	if filter.BySalt {
		s.Salt = &filter.Salt
	}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.prune()
	in.searches[jobID] = s
}

// Close ends the search of a purge.
func (in *Inspector) Close(jobID string) {
	in.mu.Lock()
	defer in.mu.Unlock()
	delete(in.searches, jobID)
}

// prune ends the searches of purges that were cancelled or have finished under another leader.
func (in *Inspector) prune() {
	maps.DeleteFunc(in.searches, func(jobID string, _ *search) bool {
		job, known := in.directory.Job(jobID)
		return !known || !job.Running()
	})
}

// CheckIn records the results of a sidecar, and returns the open searches.
func (in *Inspector) CheckIn(c diskscan.CheckIn) []diskscan.Search {
	open := []diskscan.Search{}
	if _, registered := in.directory.Server(c.Instance); !registered {
		return open
	}
	adapter := l2adapter.Adapter{Server: c.Instance, Backend: c.Adapter}
	in.mu.Lock()
	defer in.mu.Unlock()
	in.prune()
	for _, jobID := range slices.Sorted(maps.Keys(in.searches)) {
		s := in.searches[jobID]
		sidecar := s.sidecars[adapter]
		sidecar.CheckIns++
		for _, result := range c.Results {
			// A sidecar that does not know its adapter can only have failed.
			isValid := result.ID == s.ID && (c.Adapter != "" || result.Error != "")
			if isValid && (sidecar.Result == nil || sidecar.Result.Error != "") {
				sidecar.Result = &result
			}
		}
		s.sidecars[adapter] = sidecar
		open = append(open, s.Search)
	}
	return open
}

// Sidecar returns the state of an adapter's sidecar in the open search of a purge.
func (in *Inspector) Sidecar(jobID string, adapter l2adapter.Adapter) Sidecar {
	in.mu.Lock()
	defer in.mu.Unlock()
	s := in.searches[jobID]
	if s == nil {
		return Sidecar{}
	}
	if sidecar, known := s.sidecars[adapter]; known {
		return sidecar
	}
	return s.sidecars[l2adapter.Adapter{Server: adapter.Server}]
}

// SetEngines sets the function behind InEngines.
func (in *Inspector) SetEngines(find func(purge.Filter) []purge.Finding) {
	in.mu.Lock()
	defer in.mu.Unlock()
	in.engines = find
}

// InEngines returns a warning for each engine that is known to hold matching blocks in its own caches.
func (in *Inspector) InEngines(filter purge.Filter) []purge.Finding {
	in.mu.Lock()
	find := in.engines
	in.mu.Unlock()
	if find == nil {
		return nil
	}
	return find(filter)
}
