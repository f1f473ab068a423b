package api

import (
	"cmp"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/httpapi/scrape"
	"github.com/kvctrl/kvctrl/registry"
)

// usageRoutes are the endpoints for what MP servers store.
func (s *Server) usageRoutes() []replica.Route {
	return []replica.Route{
		orNotFound(s.read(pathInstance+"/usage", s.usage, "Usage", "What one MP server stores")),
		s.read("/instances/usage", s.usage, "FleetUsage", "What every MP server stores, and what they store together"),
	}
}

// module is one place where a server, or several together, keep chunks.
type module struct {
	Tier     string `json:"tier"`
	Backend  string `json:"backend"`
	Shared   bool   `json:"shared"`
	Used     int64  `json:"used_bytes"`
	Capacity int64  `json:"capacity_bytes"` // 0 if nobody has declared one
	// Ratio is null without a capacity.
	Ratio *float64 `json:"usage_ratio"`
}

// Usage is what one server has, without what it shares.
type Usage struct {
	ID         string   `json:"instance_id"`
	Registered bool     `json:"registered"`
	Declared   bool     `json:"declared_capacity"`
	Modules    []module `json:"modules"`
}

// placeOf returns what identifies a module: a holder, whichever process of its server it is, without the server if
// several share it.
func placeOf(h chunks.Holder) chunks.Holder {
	if h.Incarnation = 0; h.Shared {
		h.Instance = ""
	}
	return h
}

// used joins what is stored with the capacities that servers have declared. There is an entry
// for each server that is registered, stores something or has declared a capacity.
func (s *Server) used() (servers map[string]*Usage, shared []module) {
	servers = map[string]*Usage{}
	of := func(id string) *Usage {
		if servers[id] == nil {
			servers[id] = &Usage{ID: id, Modules: []module{}}
		}
		return servers[id]
	}
	for _, r := range s.opts.Directory.State().Servers {
		of(r.ID).Registered = true
	}
	used, capacity := map[chunks.Holder]int64{}, map[chunks.Holder]int64{}
	for _, u := range s.opts.Directory.Chunks().Usage() {
		used[placeOf(u.Holder)] += u.Bytes
	}
	for _, c := range s.opts.Directory.Capacities() {
		of(c.Instance).Declared = true
		p := placeOf(c.Holder)
		if first, there := capacity[p]; there && first != c.Bytes {
			c.Bytes = 0 // servers that share it disagree
		}
		capacity[p] = c.Bytes
		if _, stores := used[p]; !stores && !c.Shared {
			used[p] = 0
		}
	}
	inOrder := func(a, b chunks.Holder) int {
		return cmp.Or(cmp.Compare(a.Tier, b.Tier), strings.Compare(a.Backend, b.Backend))
	}
	for _, p := range slices.SortedFunc(maps.Keys(used), inOrder) {
		n := used[p]
		m := module{Tier: p.Tier.String(), Backend: p.Backend, Shared: p.Shared, Used: n, Capacity: capacity[p]}
		if m.Capacity > 0 {
			m.Ratio = new(float64(n) / float64(m.Capacity))
		}
		if m.Shared {
			shared = append(shared, m)
		} else {
			of(p.Instance).Modules = append(of(p.Instance).Modules, m)
		}
	}
	return servers, shared
}

// usage answers with what the MP server in the path stores, or what every one does, and what they store together.
func (s *Server) usage(w http.ResponseWriter, r *http.Request) error {
	known, shared := s.used()
	if id, one := mux.Vars(r)["instance_id"]; one {
		if known[id] == nil {
			return &rest.Problem{Code: codeUnknownServer, Plain: true, Detail: "unknown instance " + servers.Quote(id)}
		}
		return s.WriteJSON(w, http.StatusOK, known[id])
	}
	all := []*Usage{}
	for _, id := range slices.Sorted(maps.Keys(known)) {
		all = append(all, known[id])
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Instances []*Usage `json:"instances"`
		Shared    []module `json:"shared_modules"`
	}{all, append([]module{}, shared...)})
}

// valuing tells how much of what was used lately would be lost with each MP server.
func (s *Server) valuing() part {
	return part{
		routes: []replica.Route{
			orNotFound(s.read(pathInstance+"/worth", s.worth, "Worth",
				"What an MP server has of what was used lately, and how much of that nobody else has", "window")),
			s.read("/instances/worth", s.worth, "FleetWorth",
				"The same of every MP server that is registered or reports events", "window"),
		},
		metrics: []family{{Name: "kvctrl_coordinator_only_here_bytes", Kind: scrape.Gauge,
			Labels: []string{"instance", "tier"},
			Help:   "What an MP server has that was stored or read within the last hour, and nobody else has.",
			Values: func(_ *sample, emit func(float64, ...string)) {
				for id, w := range s.worths(usualWindow, time.Now(), false).of {
					for _, tier := range []chunks.Tier{chunks.L1, chunks.L2} {
						emit(float64(w[tier].Only), id, tier.String())
					}
				}
			}}},
	}
}

// For how many seconds a use counts, if nobody says it, and at most.
const (
	usualWindow   = 3600
	longestWindow = int64(directory.MaxWindow / time.Second)
)

// share is a part of what a server has.
type share struct {
	Used int64 `json:"used_bytes"`
	Only int64 `json:"only_here_bytes"`
}

// Worth is what a server has of what was used within the window, and nobody else has.
type Worth struct {
	ID     string `json:"instance_id"`
	Window int64  `json:"window_seconds"`
	share
	Tiers map[string]share `json:"by_tier"`
}

// worths are what all servers were worth at some time.
type worths struct {
	window int64 // seconds
	fleet  directory.Version
	dimmed uint64 // as in chunks.Table
	began  time.Time
	fresh  cluster.Freshness // of the state then
	of     map[string]chunks.Worth
}

func (v *worths) answer(id string) Worth {
	w := v.of[id]
	return Worth{id, v.window, share(w[0]), map[string]share{"l1": share(w[chunks.L1]), "l2": share(w[chunks.L2])}}
}

// valued keeps the last worths: those of the usual window, which /metrics has, and of another one.
type valued [2]struct {
	sync.Mutex
	last *worths
}

// tableSecond is how much of the table of placements can be read in less than 10 ms. For each of them, worths are kept
// for a second, so that whoever asks for each server of a large fleet takes a hundredth of a core.
const tableSecond = 32 << 20

// worths returns what servers are worth. All who ask at once share one look at the table; with exact, none that began
// before they asked.
func (s *Server) worths(window int64, asked time.Time, exact bool) *worths {
	d, table := s.opts.Directory, s.opts.Directory.Chunks()
	valued := &s.valued[0]
	if window != usualWindow {
		valued = &s.valued[1]
	}
	valued.Lock()
	defer valued.Unlock()
	v := &worths{window: window, fleet: d.Version(), dimmed: table.Dimmed(), began: time.Now()}
	keep := time.Duration(table.Bytes()/tableSecond) * time.Second
	if last := valued.last; last != nil && last.window == window && last.fleet == v.fleet && last.dimmed == v.dimmed &&
		(last.began.After(asked) || !exact && time.Since(last.began) < keep) {
		return last
	}
	v.fresh, _ = s.opts.Node.Read(s.Life, cluster.Read{}) // does not wait
	v.of = d.Worth(registry.Micros(s.opts.Now().UnixMicro()), time.Duration(window)*time.Second)
	valued.last = v
	return v
}

// worthsFor returns the worths that a request asks for. If they are older, the answer says from which state they are.
func (s *Server) worthsFor(w http.ResponseWriter, r *http.Request) (*worths, error) {
	q, asked := rest.QueryOf(r), time.Now()
	window := q.Within("window", usualWindow, 1, longestWindow)
	if err := q.Err(); err != nil {
		return nil, err
	}
	exact := slices.ContainsFunc([]string{"consistency", "max_staleness", "min_index"}, func(name string) bool {
		_, given := q.Get(name)
		return given
	})
	v := s.worths(window, asked, exact)
	if fresh := v.fresh; v.began.Before(asked) {
		if fresh.Staleness != cluster.StalenessUnknown {
			fresh.Staleness += asked.Sub(v.began)
		}
		w.Header().Set(rest.HeaderIndex, strconv.FormatUint(fresh.Index, 10))
		w.Header().Set(rest.HeaderStaleness, rest.StalenessMs(fresh))
	}
	return v, nil
}

// worth answers for the MP server in the path, or for all.
func (s *Server) worth(w http.ResponseWriter, r *http.Request) error {
	v, err := s.worthsFor(w, r)
	if err != nil {
		return err
	}
	if id, one := mux.Vars(r)["instance_id"]; one {
		if _, known := v.of[id]; !known {
			return rest.Problemf(codeUnknownServer, "no MP server %q is registered or reports events", id)
		}
		return s.WriteJSON(w, http.StatusOK, v.answer(id))
	}
	all := make([]Worth, 0, len(v.of))
	for _, id := range slices.Sorted(maps.Keys(v.of)) {
		all = append(all, v.answer(id))
	}
	return s.WriteJSON(w, http.StatusOK, map[string][]Worth{"instances": all})
}
