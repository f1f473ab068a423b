package diskscan

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"
)

// PollInterval is how often a sidecar asks whether a purge needs it.
const PollInterval = 2 * time.Second

// Purges sends a sidecar's requests about purges. It need not retry them.
type Purges interface {
	// Running reports whether any purge is running. It needs no leader, so idle sidecars cost little.
	Running() (bool, error)
	// CheckIn delivers results to the leader, and returns the open searches.
	CheckIn(CheckIn) ([]Search, error)
}

// Sidecar scans one directory repeatedly, and answers the searches of purges. Its caller alternates Run and Wait.
type Sidecar struct {
	// Scan is the template of each scan. Open provides its Directory.
	Scan Scan
	Open func() (Directory, error)
	// Adapter is the adapter that the user has chosen, or empty.
	Adapter string
	Purges  Purges

	polledAt time.Time
	searches []Search
	results  map[string]SearchResult // by ID, for the open searches
	settled  bool
	// scanned is the target of the latest scan, and completed is true if that should have left its index complete.
	scanned   Target
	completed bool
}

// confirmation describes a scan that has confirmed its directory. A purge can empty that, and with it the evidence.
type confirmation struct {
	directory Directory
	processes int64 // the scan's Target.Processes
	// A file that the index has lost since the scan began may have been used until then.
	began time.Time
}

// Settled reports whether the latest scan has confirmed the directory and left no work, and the cluster has recorded
// its ID. If not, the next scan should follow soon.
func (s *Sidecar) Settled() bool { return s.settled }

// Target returns the pool as it was when the latest scan began.
func (s *Sidecar) Target() Target { return s.scanned }

// IsOutdated reports whether another scan would help a pool that is now in the given state. Some pools stay incomplete
// after any scan, such as those with leftovers. They need another one only after a restart or a loss of events.
func (s *Sidecar) IsOutdated(now Target) bool {
	hasChanged := now.Processes != s.scanned.Processes || now.Losses != s.scanned.Losses
	hasScanned := s.scanned != Target{}
	hasChangedSinceScan := hasScanned && hasChanged
	return now.Incomplete && (s.completed || hasChangedSinceScan)
}

// Run performs one scan, and reports what it has found to the purges that were waiting when it began.
func (s *Sidecar) Run(ctx context.Context) (result Result, err error) {
	scan := s.Scan
	scan.unattended = true
	scan.progress = s.pollIfDue

	// Repeat a search only if its earlier result was an error.
	scan.searches = slices.DeleteFunc(slices.Clone(s.searches), func(search Search) bool {
		earlier, answered := s.results[search.ID]
		return answered && earlier.Error == ""
	})
	if scan.confirmed != nil && scan.confirmed.directory.Check() != nil {
		scan.confirmed = nil
	}
	began := scan.Now()
	if scan.Directory, err = s.Open(); err == nil {
		result, err = scan.Run(ctx)
	}
	if err == nil {
		err = scan.Directory.Check()
	}
	s.Scan.announced = scan.announced
	s.Adapter = cmp.Or(result.Adapter, s.Adapter)

	// Remaining differences keep a sidecar unsettled, but do not unsettle one that has already settled.
	hasWorkLeft := scan.unsettled || scan.leftEmpty || (scan.leftDifferences && !s.settled)
	s.settled = err == nil && result.Confirmed && !hasWorkLeft
	s.scanned = scan.scanned
	s.completed = s.settled && result.Leftovers == 0 && result.SharesWith == ""
	if err == nil && result.Confirmed {
		s.Scan.confirmed = &confirmation{directory: scan.Directory, processes: scan.scanned.Processes, began: began}
	}

	s.answerSearches(&scan, result, err)
	return result, err
}

// answerSearches records what a scan has found for each of its searches, and reports that to the leader. result and err
// are the outcome of the scan.
func (s *Sidecar) answerSearches(scan *Scan, result Result, err error) {
	if s.results == nil {
		s.results = map[string]SearchResult{}
	}
	for i, search := range scan.searches {
		var found SearchResult
		switch {
		case err != nil:
			found.Error = err.Error()
		case !result.Confirmed:
			found.Error = fmt.Sprintf("nothing shows that the scanned directory is the server's; if it is, run "+
				"kvctrld scan %s --instance %s --force next to the agent",
				cmp.Or(scan.scanned.BasePath, "DIR"), scan.Instance)
		default:
			found = scan.results[i]
			found.AllVariants = search.Model != ""
		}
		found.ID = search.ID
		s.results[search.ID] = found
	}
	if len(scan.searches) > 0 {
		s.poll()
	}
}

// Wait returns after a delay, or as soon as a purge needs a scan or ctx ends. It reports whether it returned
// early.
func (s *Sidecar) Wait(ctx context.Context, delay time.Duration) (early bool) {
	isNew := func(search Search) bool {
		_, answered := s.results[search.ID]
		return !answered
	}
	deadline := s.Scan.Now().Add(delay)
	for s.pollIfDue(); ctx.Err() == nil && !slices.ContainsFunc(s.searches, isNew); s.pollIfDue() {
		now := s.Scan.Now()
		if !now.Before(deadline) {
			return false
		}
		if pause := min(deadline.Sub(now), s.polledAt.Add(PollInterval).Sub(now)); pause > 0 {
			s.Scan.Sleep(pause)
		}
	}
	return true
}

// pollIfDue also runs during a scan, so that a purge can tell a long scan from a sidecar that hangs or has exited.
func (s *Sidecar) pollIfDue() {
	if s.Scan.Now().Sub(s.polledAt) >= PollInterval {
		s.poll()
	}
}

// poll updates the open searches. It sends all results every time, so a failed request needs no other retry.
func (s *Sidecar) poll() {
	defer func() { s.polledAt = s.Scan.Now() }()
	var open []Search
	running, err := s.Purges.Running()
	if running && err == nil {
		checkIn := CheckIn{Instance: s.Scan.Instance, Adapter: s.Adapter}
		for _, search := range s.searches {
			if result, answered := s.results[search.ID]; answered {
				checkIn.Results = append(checkIn.Results, result)
			}
		}
		open, err = s.Purges.CheckIn(checkIn)
	}
	if err != nil {
		return
	}
	s.searches = open
	maps.DeleteFunc(s.results, func(id string, _ SearchResult) bool {
		return !slices.ContainsFunc(open, func(search Search) bool { return search.ID == id })
	})
}
