package httpapi

import (
	"net/http"
	"slices"
	"strconv"
	"sync"
	"time"
	"uuid"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/prompt/promptscope"
	"github.com/kvctrl/kvctrl/internal/routers"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
	"github.com/kvctrl/kvctrl/registry"
)

// tokenPool reuses the token slices of lookups, unless they hold more than prompt.MaxPooledTokens tokens.
var tokenPool = sync.Pool{New: func() any { return new([]int64) }}

// lookup handles POST /lookup: it returns the instances that hold a prefix of a prompt.
func (s *Server) lookup(w http.ResponseWriter, r *http.Request) error {
	return s.WithBody(w, r, func(body []byte) error {
		if err := rest.ContentType(r, body); err != nil {
			return err
		}
		answer, miss, err := s.appendLookupResponse(body, make([]byte, 0, 512), hitrate.Counts(r),
			func() error { return s.WaitForConsistency(w, r, rest.QueryOf(r)) })
		if err != nil {
			return err
		}
		if miss != "" {
			w.Header().Set(rest.HeaderMiss, miss)
		}
		s.Write(w, http.StatusOK, "application/json", answer)
		s.Resume(w, r)
		return nil
	})
}

// quickLookup is the fast-path version of lookup (see package quick).
func (s *Server) quickLookup(contentType string, body, into []byte) (answer []byte, miss string, ok bool) {
	if contentType != "application/json" {
		return into, "", false
	}
	answer, miss, err := s.appendLookupResponse(body, into, true, func() error { return nil })
	return answer, miss, err == nil
}

// appendLookupResponse parses a lookup request, and appends the response to into. It waits for the requested
// consistency after parsing, because the body may have taken a long time to arrive. If counted is true, the lookup
// counts toward the predicted hit rate.
func (s *Server) appendLookupResponse(body, into []byte, counted bool, fresh func() error) (
	answer []byte, miss string, err error) {
	slice := tokenPool.Get().(*[]int64)
	defer putTokens(slice)
	p, err := lookupPrompt(body, slice)
	if err == nil {
		err = fresh()
	}
	if err != nil {
		return into, "", err
	}
	hits, miss, why := s.find(p)
	if counted {
		s.countHits(len(p.Tokens), hits)
	}
	return appendHits(into, hits, unavailable(s.opts.State.Registry(), hits), why), miss, nil
}

func putTokens(slice *[]int64) {
	if cap(*slice) <= prompt.MaxPooledTokens {
		tokenPool.Put(slice)
	}
}

// find searches for a prompt. If no instance holds a prefix, it returns the most likely reason twice: miss is for the
// X-Kvctrl-Miss header, and why is for the body. They differ only if the requested instance does not exist.
//
// instance_id is ignored unless that instance is registered. LMCache does not know the field,
// but its clients send it, as does the example in its documentation. An unknown instance must
// not turn their hit into a miss.
func (s *Server) find(p promptkeys.Prompt) (hits []promptkeys.Hit, miss, why string) {
	reg := s.opts.State.Registry()
	unknown := p.Instance != "" && !reg.Registered(p.Instance)
	if unknown {
		p.Instance = ""
	}
	began := time.Now()
	found := s.opts.Finder.Find(reg, p)
	s.lookupSeconds.Observe(time.Since(began).Seconds())
	if len(found.Hits) == 0 {
		miss = s.misses.Why(reg, p, found.First, s.opts.Now())
	}
	why = miss
	if miss != "" && unknown {
		why = "unknown_instance"
	}
	return found.Hits, miss, why
}

// lookupPrompt parses the body. The usual form takes a single pass.
func lookupPrompt(body []byte, slice *[]int64) (p promptkeys.Prompt, err error) {
	if err := bodyLookup.CheckLengths(body); err != nil {
		return p, err
	}
	p, usual := scanLookup(body, *slice)
	*slice = p.Tokens
	if usual {
		return p, nil
	}
	vs, err := bodyLookup.Parse(body)
	if err != nil {
		return p, err
	}
	return promptOf(vs)
}

// promptOf returns the prompt in the fields of a lookup or a diagnosis.
func promptOf(vs rest.Values) (promptkeys.Prompt, error) {
	tokens := vs["tokens"]
	mask, err := scopeOf(vs)
	return promptkeys.Prompt{
		Tokens: tokens.Ints, Beyond: tokens.OverflowsInt64(), Instance: vs["instance_id"].Str, Scope: mask,
	}, err
}

// unavailable returns the instances among the hits that a client must not choose. They are listed last, but a client
// that parses layout_info into a map cannot see that. Unlike /query, which omits suspects, /lookup has to name them.
func unavailable(reg *registry.Registry, hits []promptkeys.Hit) (instances []string) {
	for i := range hits {
		if hit := &hits[i]; hit.Suspect || wouldCrash(reg, hit) {
			instances = append(instances, hit.Instance)
		}
	}
	return instances
}

// wouldCrash reports whether the prompt of a hit would crash its engine.
func wouldCrash(reg *registry.Registry, hit *promptkeys.Hit) bool {
	return hit.Compressed && !hasPlugin(reg, hit.Instance)
}

// appendHits appends the response to a lookup, in the form {"event_id":…,"layout_info":{instance:[location,tokens]}}.
// It adds the fields "unavailable" and "miss" if unavailable and why are not empty. It keeps the order of the hits,
// because LMCache's clients use the first.
func appendHits(b []byte, hits []promptkeys.Hit, unavailable []string, why string) []byte {
	b = append(b, `{"event_id":"Lookup`...)
	b = append(b, uuid.New().String()...)
	b = append(b, `","layout_info":{`...)
	for i, hit := range hits {
		if i > 0 {
			b = append(b, ',')
		}
		b = rest.AppendString(b, hit.Instance)
		b = append(b, ":["...)
		b = rest.AppendString(b, hit.Location)
		b = append(b, ',')
		b = strconv.AppendInt(b, int64(hit.Tokens), 10)
		b = append(b, ']')
	}
	b = append(b, '}')
	if len(unavailable) > 0 {
		separator := `,"unavailable":[`
		for _, instance := range unavailable {
			b = rest.AppendString(append(b, separator...), instance)
			separator = ","
		}
		b = append(b, ']')
	}
	if why != "" {
		b = append(append(append(b, `,"miss":"`...), why...), '"')
	}
	return append(b, '}')
}

var lookupFields = bodyLookup.Names()

// scanLookup parses the bodies that nearly all lookups have, in one pass and into the
// caller's slice: an object with tokens and perhaps an instance_id and a scope. For anything
// unusual it returns false, and the general parser (bodyLookup) decides. Whatever it accepts,
// the general parser reads in the same way.
func scanLookup(b []byte, into []int64) (p promptkeys.Prompt, ok bool) {
	const (
		tokens = iota // These are the indexes of the fields in bodyLookup.
		instance
		salt
		tags
		loraName
		loraPath
		fieldCount
	)
	var raw [fieldCount][]byte
	p.Tokens, ok = rest.ScanObject(b, lookupFields, tokens, raw[:], into[:0])
	if !ok || raw[tokens] == nil {
		return p, false
	}
	if raw[instance] != nil {
		p.Instance, ok = rest.Text(raw[instance])
	}
	if ok {
		p.Scope, ok = scanScope(raw[salt], raw[tags], raw[loraName], raw[loraPath])
	}
	return p, ok
}

// Engines implements routers.Finder for the in-process engines. It finds what /lookup does, but reports no prefix for
// an engine that cannot serve the prompt, because routers ignore the order. It ignores the model of a query, because
// these engines do not report it.
type Engines struct {
	State   State
	Prompts *promptkeys.Finder
}

var _ routers.Finder = (*Engines)(nil)

// Find implements routers.Finder.
func (e *Engines) Find(q *routers.Query, into []routers.PrefixMatch) []routers.PrefixMatch {
	reg := e.State.Registry()
	if reg.Empty() { // Skip the search, which takes longest when it finds nothing.
		return into
	}
	slice := tokenPool.Get().(*[]int64)
	defer putTokens(slice)
	tokens := slices.Grow((*slice)[:0], len(q.Tokens))[:len(q.Tokens)]
	for i, id := range q.Tokens {
		tokens[i] = int64(id)
	}
	*slice = tokens
	p := promptkeys.Prompt{Tokens: tokens, Scope: promptscope.Of(q.Salt, q.Tags)}
	p.UnknownScope = q.LoRA != "" && q.Tags[routers.TagLoRA] == "" // The name alone does not identify an adapter.
	for _, hit := range e.Prompts.Find(reg, p).Hits {
		if !hit.CanServe() {
			// Routers are told to avoid only an engine that would crash. A suspect may merely be idle and cut off from
			// kvctrl, and serving a request would end the suspicion.
			if wouldCrash(reg, &hit) {
				holder := routers.Holder{Server: hit.Instance}
				into = append(into, routers.PrefixMatch{Holder: holder, Unavailable: true})
			}
			continue
		}
		reach := routers.PrefixMatch{Server: hit.Instance, CPU: hit.InMemory, Disk: hit.Tokens}
		if hit.Location != registry.CPULocation && hit.Location != diskLocation {
			reach.Shared = reach.Disk - reach.CPU
		}
		into = append(into, reach)
	}
	return into
}

// hasPlugin reports whether an engine is known to treat compressed chunks as misses. It takes the registry's
// lock, so only lookups of compressed prompts call it.
func hasPlugin(reg *registry.Registry, instance string) bool {
	workers := reg.Workers(instance)
	return len(workers) > 0 && !slices.ContainsFunc(workers, func(w registry.WorkerInfo) bool { return !w.Plugin })
}

// diskLocation is an engine's own disk. Further locations are remote, and shared.
const diskLocation = "LocalDiskBackend"

// Knows implements routers.Finder. In-process engines do not report the model of a chunk.
func (e *Engines) Knows(string) bool { return !e.State.Registry().Empty() }
