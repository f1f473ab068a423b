package hitrate

import (
	"fmt"
	"testing"
	"time"
)

func TestStoreHistory_TellsFailuresFromStoresInFlight(t *testing.T) {
	// counts has a server's cumulative numbers of objects, and its number of unfinished requests.
	type counts struct{ submitted, completed, inFlight int64 }
	const tolerance = 25 // seconds
	for name, c := range map[string]struct {
		at          func(s int64) counts // after s seconds
		from, until int64                // the seconds between which failures must be reported, within the tolerance
	}{
		"stores take 10 s": {at: func(s int64) counts {
			return counts{submitted: 100 * s, completed: 100 * max(s-10, 0), inFlight: 1}
		}},
		"a burst": {at: func(s int64) counts {
			switch {
			case s < 100:
				return counts{}
			case s < 110:
				return counts{submitted: 5000, inFlight: 1}
			}
			return counts{submitted: 5000, completed: 5000}
		}},
		"old failures":  {at: func(s int64) counts { return counts{submitted: 9000 + 10*s, completed: 10 * s} }},
		"rare failures": {at: func(s int64) counts { return counts{submitted: 1000 * s, completed: 999 * s} }},
		"a disk is full for 200 s": {from: 100, until: 360, at: func(s int64) counts {
			secondsFull := min(max(s-100, 0), 200)
			return counts{submitted: 10 * s, completed: 10 * (s - secondsFull), inFlight: 1}
		}},
		"a full disk beside 20 peers": {from: 0, until: 1000, at: func(s int64) counts {
			return counts{submitted: 210 * s, completed: 200 * s} // Each adapter is sent 10 objects per second.
		}},
	} {
		var h storeHistory
		for s := int64(0); s < 600; s += 5 {
			now := c.at(s)
			r, err := parseReading(fmt.Appendf(nil, `
				lmcache_mp_l2_store_submitted_objects_chunks_total{cache_salt="t"} %d.0
				lmcache_mp_l2_store_completed_objects_chunks_total{cache_salt="t"} %d.0
				lmcache_mp_l2_store_submitted_requests_total %d.0
				lmcache_mp_l2_store_completed_requests_total{l2_name="fs"} %d.0`,
				now.submitted, now.completed, s+now.inFlight, s), time.Time{})
			if err != nil {
				t.Fatal(err)
			}
			failures, failing := h.add(time.Unix(s, 0), &r)
			mustFail := s > c.from+tolerance && s < c.until-tolerance
			mayFail := c.until > 0 && s > c.from && s < c.until+tolerance
			if (failing && !mayFail) || (!failing && mustFail) {
				t.Errorf("%s: got failing = %v with %+v after %d s", name, failing, failures, s)
				break
			}
		}
	}
}

// Of 2,838 scrapes of a real server with two P2P peers, three had more completed than submitted objects.
func TestStoreHistory_IgnoresOneInconsistentScrape(t *testing.T) {
	for name, skew := range map[string]storeCounters{
		"too many completed objects":              {completed: 16},
		"too many completed objects and requests": {completed: 16, completedRequests: 2},
		"too many submitted objects":              {submitted: 16},
		"too few completed objects":               {completed: -16},
	} {
		for _, oldFailures := range []int64{0, 100} {
			for _, skewedAt := range []int64{0, 5, 10, 30} {
				// Each bit says whether a store is in flight during one of the next three scrapes. If all of them
				// find the excess unfinished, it cannot be told from a failure.
				for busy := range 0b111 {
					server := skewedServer{skew: skew, skewedAt: skewedAt, oldFailures: oldFailures, busy: busy}
					server.wantNoFailures(t, name)
				}
			}
		}
	}
}

// skewedServer stores four objects per second without a failure, but one of its scrapes is inconsistent.
type skewedServer struct {
	skew        storeCounters // the error in that scrape
	skewedAt    int64         // its time in seconds
	oldFailures int64         // the objects that failed before the first scrape
	busy        int           // bit i is set if a store is in flight during scrape i after the inconsistent one
}

// scrapeSeconds is the time between two scrapes of a skewedServer.
const scrapeSeconds = 5

// countersAt returns the result of the scrape after s seconds.
func (v skewedServer) countersAt(s int64) storeCounters {
	c := storeCounters{submitted: v.oldFailures + 4*s + 16, completed: 4*s + 16,
		submittedRequests: s + 4, completedRequests: s + 4}
	switch {
	case s == v.skewedAt:
		c.submitted += v.skew.submitted
		c.completed += v.skew.completed
		c.completedRequests += v.skew.completedRequests
	case s > v.skewedAt:
		scrape := (s-v.skewedAt)/scrapeSeconds - 1
		if v.busy&(1<<scrape) != 0 || s > 100 { // After 100 s, a store is always in flight.
			c.submitted += 16
			c.submittedRequests++
		}
	}
	return c
}

func (v skewedServer) wantNoFailures(t *testing.T, name string) {
	t.Helper()
	var h storeHistory
	for s := int64(0); s < 400; s += scrapeSeconds {
		if failures, failing := h.add(time.Unix(s, 0), &reading{l2Stores: v.countersAt(s)}); failing {
			t.Fatalf("%s after %d s, %d old failures, busy = %03b: got %+v after %d s",
				name, v.skewedAt, v.oldFailures, v.busy, failures, s)
		}
	}
}

func TestStoreHistory_OneQuietScrapeRevealsFailures(t *testing.T) {
	var h storeHistory
	// Each second, the server sends a request with 10 objects to its disk and to each of 20 peers. The disk is full
	// from 100 to 130 s.
	for s := int64(0); s <= 300; s += 5 {
		secondsFull := min(max(s-100, 0), 30)
		c := storeCounters{
			submitted: 210 * s, completed: 210*s - 10*secondsFull,
			submittedRequests: 21 * s, completedRequests: 21 * s, peerRequests: 20 * s,
		}
		if s != 140 { // Only the scrape at 140 s finds no store in flight.
			c.submitted += 10
			c.submittedRequests++
		}
		failures, failing := h.add(time.Unix(s, 0), &reading{l2Stores: c})
		// The failures are certain storeDeadline after that scrape, and are then reported for storeRecovery.
		if want := s >= 155 && s < 215; failing != want {
			t.Errorf("got failing = %v with %+v after %d s", failing, failures, s)
		}
	}
}

func TestStoreHistory_LeavesOutP2PPeers(t *testing.T) {
	for _, peers := range []int64{0, 10, 110, 1000} {
		var h storeHistory
		// Each second, the disk and every peer get a request with 10 objects, and one object fails on the disk. The
		// disk is thus sent 1000 objects in all.
		for s := int64(0); s <= 100; s += 5 {
			r, err := parseReading(fmt.Appendf(nil, `
				lmcache_mp_l2_store_submitted_objects_chunks_total %d
				lmcache_mp_l2_store_completed_objects_chunks_total %d
				lmcache_mp_l2_store_submitted_requests_total %d
				lmcache_mp_l2_store_completed_requests_total{l2_name="p2p"} %d
				lmcache_mp_l2_store_completed_requests_total{l2_name="fs"} %d`,
				10*s*(peers+1), 10*s*peers+9*s, s*(peers+1), s*peers, s), time.Time{})
			if err != nil {
				t.Fatal(err)
			}
			failures, failing := h.add(time.Unix(s, 0), &r)
			if s == 100 && (!failing || failures.Submitted != 1000) {
				t.Errorf("%d peers: got failing = %v with %+v, want 1000 objects", peers, failing, failures)
			}
		}
	}
}
