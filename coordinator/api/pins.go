package api

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// pinRoutes are the endpoints for pins, and the one that looks at them.
func (s *Server) pinRoutes() []replica.Route {
	all := []replica.Route{
		{Method: "POST", Path: "/cache/pins", Fields: s.pin, Body: bodyLease, Answer: "Pinned",
			Errors:  []int{400, 404, 409, 413, 422, 502, 503, 504},
			Summary: "Protect a prompt's chunks from eviction, once more or for a time"},
		{Method: "DELETE", Path: "/cache/pins", Fields: s.unpin, Body: bodyPins, Answer: "Pinned",
			Params: []string{"must_be_pinned"}, Errors: []int{400, 404, 413, 422, 503, 504},
			Summary: "Undo one protection: the lease if there is one, or else one pin"},
		s.read("/cache/pins", s.pins, "Pins", "The protected keys, in the order in which they were protected first",
			"cache_salt", "model_name", "offset", "limit:list"),
	}
	if s.opts.Commander != nil {
		all = append(all, replica.Route{Method: "POST", Path: "/cache/delete", Mutate: s.delete, Body: bodyDelete,
			Params: commandParams, Answer: "Removed", Errors: commandErrors,
			Summary: "Delete a prompt's chunks on one MP server"})
	}
	return all
}

// keysOf returns the keys of a prompt: of each of its chunks, one for every rank.
func (s *Server) keysOf(m *lookupMemory) (keys []chunks.Key, n int, err error) {
	world, err := s.prompt(m)
	if err != nil || m.search.Width == 0 {
		return nil, 0, err
	}
	for hash := range slices.Chunk(m.search.Hashes, m.search.Width) {
		for _, p := range world {
			for place := range 16 {
				if p.All&(1<<place) != 0 {
					keys = append(keys, p.Key(hash, chunks.JoinRank(p.Ranks, place)))
				}
			}
		}
	}
	return keys, len(m.question.Tokens) / m.search.Size, nil
}

// pinned is the answer to a change of pins.
type pinned struct {
	Chunks  int          `json:"requested"`
	Keys    int          `json:"affected"`
	Status  string       `json:"status"`
	Expires rest.Seconds `json:"expires_at,omitempty"`
}

// unpin undoes one protection of a prompt.
func (s *Server) unpin(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	keys, n, err := s.keysOf(&lookupMemory{question: promptOf(vs)})
	if err == nil {
		err = s.checkUnpin(r, keys)
	}
	if err == nil {
		err = s.changePins(w, r, keys, -1, "unpinned")
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, pinned{n, len(keys), "unpinned", 0})
}

var codeNotPinned = rest.Define("not_pinned", rest.KindOf{Status: http.StatusNotFound,
	Advice: "GET /cache/pins lists what is, with model and tenant"})

// checkUnpin refuses keys of which none is pinned, if the client asks for that. LMCache calls them unpinned.
func (s *Server) checkUnpin(r *http.Request, keys []chunks.Key) error {
	q := rest.QueryOf(r)
	if !q.Boolean("must_be_pinned", false) || len(keys) == 0 {
		return q.Err()
	}
	if err := s.UpToDate(r, replica.DefaultHold); err != nil { // another replica may have pinned them just now
		return err
	}
	if !slices.ContainsFunc(keys, func(k chunks.Key) bool { return s.opts.Directory.Pinned(k) > 0 }) {
		return rest.Problemf(codeNotPinned, "no chunk of this prompt is pinned")
	}
	return nil
}

// changePins pins keys once more, or once less.
func (s *Server) changePins(w http.ResponseWriter, r *http.Request, keys []chunks.Key, more int, status string) error {
	return inParts(keys, coordinator.MaxPinned, status, func(part []chunks.Key) error {
		decode := func(result any) (any, error) { return nil, coordinator.DecodePins(result) }
		_, err := change(s, w, r, fmt.Sprintf("a change of %d pins", len(part)), lookFirst,
			coordinator.EncodePins(rand.Uint64(), part, more), decode)
		if errors.Is(err, coordinator.ErrFull) {
			return tooManyPins()
		}
		return err
	})
}

func tooManyPins() error {
	return rest.Problemf(rest.CodeBusy, "there would be more than %d pinned keys", directory.MaxPins)
}

// inParts changes keys in several entries, since an entry has a limit.
func inParts(keys []chunks.Key, most int, status string, change func(part []chunks.Key) error) error {
	done := 0
	for part := range slices.Chunk(keys, most) {
		switch err := change(part); {
		case err != nil && done > 0: // 503 would mean that nothing was done
			return &rest.Problem{Code: rest.CodeTimeout, Plain: true,
				Detail: fmt.Sprintf("only the first %d of %d keys are certainly %s: %v", done, len(keys), status, err)}
		case err != nil:
			return err
		}
		done += len(part)
	}
	return nil
}

func (s *Server) pins(w http.ResponseWriter, r *http.Request) error {
	q := rest.QueryOf(r)
	salt, _ := q.Get("cache_salt")
	model, _ := q.Get("model_name")
	offset := q.Within("offset", 0, 0, math.MaxInt)
	limit := q.Within("limit", 1000, 1, 10_000)
	if err := q.Err(); err != nil {
		return err
	}
	total, page := s.opts.Directory.Pins(model, salt, int(offset), int(limit))
	out := answer{s: s, w: w}
	out.begin("total", total, "pins")
	for _, p := range page {
		out.b = wire.AppendKey(append(out.b, `{"key":`...), fmt.Sprintf("%x", p.Hash), p.Key)
		out.b = strconv.AppendInt(append(out.b, `,"pin_count":`...), p.Count, 10)
		if p.Until != 0 {
			out.b = append(strconv.AppendInt(append(out.b, `,"expires_at":`...), p.Until, 10), `.0`...)
		}
		out.b = append(out.b, `},`...)
		out.flush()
	}
	out.end()
	return nil
}

// longestLease is ten years, in seconds.
const longestLease = 10 * 366 * 24 * 3600

var bodyLease = append(bodyPins[:len(bodyPins):len(bodyPins)],
	rest.Field{Name: "ttl_seconds", Kind: rest.KindInt, Nullable: true, Most: longestLease,
		Doc: "Protect the chunks for so long, instead of until they are unpinned. Default: 0, which is no limit."},
	rest.Field{Name: "renew", Kind: rest.KindBool, Nullable: true, Doc: "Begin that time anew with each use."},
	rest.Field{Name: "prefetch_to", Kind: rest.KindString, Nullable: true, MaxBytes: fsm.MaxName,
		Doc: "The MP server that loads them from L2 into its memory, once."})

var codeLeaseShare = rest.Define("lease_share", rest.KindOf{Status: http.StatusConflict,
	Advice: "wait until other leases of the tenant have ended, or raise its quota"})

// pin protects a prompt until it is unpinned, or leases it.
func (s *Server) pin(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	to, ttl := vs["prefetch_to"].Str, vs["ttl_seconds"].Int()
	if err := s.checkPin(vs, to, ttl); err != nil {
		return err
	}
	q := promptOf(vs)
	keys, n, err := s.keysOf(&lookupMemory{question: q})
	if err != nil {
		return err
	}
	done := pinned{Chunks: n, Keys: len(keys), Status: "pinned"}
	if ttl == 0 {
		err = s.changePins(w, r, keys, 1, done.Status)
	} else {
		done.Expires, err = s.lease(w, r, q.Salt, keys, ttl, vs["renew"].Boolean)
	}
	if err == nil && to != "" && n > 0 {
		err = s.load(r, to, q)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, done)
}

// checkPin refuses what cannot be done before anything is.
func (s *Server) checkPin(vs rest.Values, to string, ttl int64) error {
	if vs["renew"].Boolean && ttl == 0 {
		return valueError("only a pin with ttl_seconds can be renewed", vs["renew"].Raw, "body", "renew")
	}
	switch _, err := servers.Receiving(s.opts.Directory, to); {
	case to == "":
		return nil
	case err == nil && !s.prefetching():
		return badRequest("prefetch_to: this coordinator runs without prefetches")
	default:
		return err
	}
}

// lease protects keys of one tenant for a time, and returns when that is over.
func (s *Server) lease(w http.ResponseWriter, r *http.Request, salt string, keys []chunks.Key, ttl int64, renew bool,
) (until rest.Seconds, err error) {
	now := s.opts.Now()
	x, most := directory.Lease{Until: now.Add(time.Second-1).Unix() + ttl}, int64(directory.None)
	if renew {
		x.Renew = ttl
	}
	tooMuch := func(bytes int64) error {
		return rest.Problemf(codeLeaseShare,
			"the leases of %q would take %.3g GiB, and may take %.3g GiB: %g of its quota",
			cmp.Or(salt, "_default"), float64(bytes)/gib, float64(most)/gib, s.opts.LeaseShare)
	}
	if quota := s.opts.Directory.Limit(salt); quota != directory.None {
		most = int64(s.opts.LeaseShare * float64(quota))
		if bytes := s.opts.Directory.WouldLease(salt, keys); bytes > most { // before any of them is leased
			return 0, tooMuch(bytes)
		}
	}
	err = inParts(keys, coordinator.MaxLeased, "leased", func(part []chunks.Key) error {
		l, err := change(s, w, r, fmt.Sprintf("a lease of %d keys", len(part)), sendAgain,
			coordinator.EncodeLease(rand.Uint64(), part, x, most), coordinator.DecodeLeased)
		switch {
		case err != nil:
			return err
		case l.Full:
			return tooManyPins()
		case l.Bytes > 0:
			return tooMuch(l.Bytes)
		}
		l.Until = max(l.Until, x.Until) // a repeated entry may find that it has ended
		if end := rest.Seconds(l.Until * 1e6); until == 0 || end < until {
			until = end
		}
		return nil
	})
	return until, err
}

// load has a server load a prompt that is pinned now.
func (s *Server) load(r *http.Request, to string, q wire.Lookup) error {
	body, err := rest.PlainJSON(struct {
		Server string `json:"instance_id"`
		servers.Prompt
	}{to, promptFor(q)})
	if err == nil {
		err = s.Perform(r, "/cache/prefetches", body)
	}
	if err != nil {
		p := *problemOf(err)
		if rest.Kinds[p.Code].Status == http.StatusServiceUnavailable { // that would mean that nothing was done
			p.Code, p.Plain = rest.CodeTimeout, true
		}
		p.Detail = "the prompt is pinned, but not loaded: " + p.Detail
		return &p
	}
	return nil
}
