package api

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/internal/prompts"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// This file has the pin routes and the handler that creates pins.

const pathPinByID = "/cache/pins/{pin_id}"

// pinRoutes returns the endpoints for pins, and the delete endpoint, which respects them.
func (s *Server) pinRoutes() []replica.Route {
	listParams := []string{"cache_salt", "model_name", "offset", "limit:list"}
	all := []replica.Route{
		{Method: "POST", Path: "/cache/pins", Fields: s.pin, Body: bodyPin, Answer: "Pinned",
			Errors:  []int{400, 404, 409, 413, 422, 502, 503, 504},
			Summary: "Protect a prompt's chunks from eviction, until the pin is released or its TTL expires"},
		{Method: "DELETE", Path: "/cache/pins", Fields: s.unpin, Body: bodyUnpin, Answer: "Pinned",
			Params: []string{"must_be_pinned"}, Errors: []int{400, 404, 409, 413, 422, 503, 504},
			Summary: "Release one pin of a prompt: its unnamed lease, its counted pin, or its newest named pin"},
		s.read("/cache/pins", s.listPinnedKeys, "Pins", "List the pinned keys, in the order in which they were pinned",
			listParams...),
		orNotFound(s.read(pathPinByID, s.getPin, "PinObject", "Get a pin or lease by its ID")),
		{Method: "DELETE", Path: pathPinByID, Handle: s.deletePin, Answer: "Pinned",
			Params: []string{"event_id:pin"}, Errors: []int{404, 503, 504},
			Summary: "Release a pin or lease by its ID. Other pins of the same chunks stay"},
		s.read("/cache/pin-objects", s.listPinObjects, "PinObjects", "List the pins and leases, oldest first",
			listParams...),
	}
	if s.opts.Commander != nil {
		all = append(all, replica.Route{Method: "POST", Path: "/cache/delete", Mutate: s.delete, Body: bodyDelete,
			Params: commandParams, Answer: "Removed", Errors: commandErrors,
			Summary: "Delete a prompt's chunks on one MP server"})
	}
	return all
}

// maxTTLSeconds is ten years.
const maxTTLSeconds = 10 * 366 * 24 * 3600

var (
	pinIDPattern = regexp.MustCompile(`^[A-Za-z0-9._:-]+$`)
	// ttlLookalikes matches the names that other APIs give to a TTL. Ignoring such a field would pin forever.
	ttlLookalikes = regexp.MustCompile(`(?i)^(ttl|expir|lease|duration|lifetime|time_?to_?live)|_ttl($|_)`)

	fieldPinID = rest.Field{Name: "pin_id", Kind: rest.KindString, Nullable: true, MaxChars: directory.MaxPinID,
		Pattern: pinIDPattern}

	bodyPin = slices.Concat(bodyPins, rest.Schema{
		described(fieldPinID, "An ID for the pin, chosen by the client. Repeating the request with the same ID pins "+
			"nothing twice. Default: event_id, or else the Idempotency-Key header, or else the pin is unnamed."),
		{Name: "event_id", Kind: rest.KindString, Nullable: true,
			Doc: "An idempotency key: the request cannot create a second pin after the first was released. " +
				"Without pin_id, the key is also the pin's ID. Default: the Idempotency-Key header."},
		{Name: "ttl_seconds", Kind: rest.KindInt, Nullable: true, Most: maxTTLSeconds,
			Doc: "Make the pin a lease that expires after this time. A repeated request extends the lease and never " +
				"shortens it. Default: 0, which means no expiry."},
		{Name: "renew", Kind: rest.KindBool, Nullable: true,
			Doc: "Restart the TTL whenever an engine reads the prompt's last chunk."},
		{Name: "prefetch_to", Kind: rest.KindString, Nullable: true, MaxBytes: fsm.MaxName,
			Doc: "An MP server that prefetches the chunks from L2 into L1, once."},
		rest.Misspelled(ttlLookalikes, "set the TTL with ttl_seconds"),
	})
)

var (
	codeLeaseShare = rest.Define("lease_share", rest.ErrorClass{Status: http.StatusConflict,
		Advice: "wait until other leases of the tenant have expired, or raise its quota"})
	codePinConflict = rest.Define("pin_conflict", rest.ErrorClass{Status: http.StatusConflict,
		Advice: "choose another ID, or release the existing pin first"})
	codePinReleased = rest.Define("pin_released", rest.ErrorClass{Status: http.StatusConflict,
		Advice: "to pin the prompt again, send a new event_id or Idempotency-Key"})
)

// pinResponse is the response to a pin or a release.
type pinResponse struct {
	Chunks  int          `json:"requested"`
	Keys    int          `json:"affected"`
	Status  string       `json:"status"`
	ID      string       `json:"pin_id,omitempty"`
	Expires rest.Seconds `json:"expires_at,omitempty"`
}

// pinSpec is what a client asks for in POST /cache/pins.
type pinSpec struct {
	prompt    wire.Lookup
	id        string // empty for an unnamed pin
	singleUse bool   // id comes from an idempotency key, not from pin_id
	lease     directory.Lease
	// requestKey is the idempotency key of a request that also has a pin_id. It tells a late duplicate apart from a
	// request that reuses the ID.
	requestKey string
}

// pin creates or extends a pin or lease.
func (s *Server) pin(w http.ResponseWriter, r *http.Request, vs rest.Values) error {
	prefetchTo, ttl := vs["prefetch_to"].Str, vs["ttl_seconds"].Int()
	if err := s.checkPin(vs, prefetchTo, ttl); err != nil {
		return err
	}
	spec := pinSpec{prompt: promptOf(vs), id: vs["pin_id"].Str}
	if err := checkPrompt(&spec.prompt); err != nil {
		return err
	}
	switch key := idempotencyKey(r, vs["event_id"].Str); {
	case spec.id == "":
		spec.id, spec.singleUse = key, key != ""
	case key != spec.id:
		spec.requestKey = key
	}
	if ttl > 0 {
		spec.lease.Until = s.opts.Now().Add(time.Second-1).Unix() + ttl
	}
	if vs["renew"].Boolean {
		spec.lease.Renew = ttl
	}

	legacy, err := s.usesLegacyPins(r)
	if err != nil {
		return err
	}
	create := s.pinObject
	if legacy {
		create = s.pinLegacy
	}
	response, err := create(w, r, &spec)
	if err == nil && prefetchTo != "" && response.Chunks > 0 {
		err = s.prefetchPinned(r, prefetchTo, spec.prompt)
	}
	if err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

// checkPin rejects an invalid request before anything is pinned.
func (s *Server) checkPin(vs rest.Values, prefetchTo string, ttl int64) error {
	if vs["renew"].Boolean && ttl == 0 {
		return valueError("only a pin with ttl_seconds can be renewed", vs["renew"].Raw, "body", "renew")
	}
	if prefetchTo == "" {
		return nil
	}
	_, err := servers.Receiving(s.opts.Directory, prefetchTo)
	if err == nil && !s.prefetching() {
		return badRequest("prefetch_to: this coordinator runs without prefetches")
	}
	if err == nil && s.opts.Directory.MultiNode(prefetchTo) {
		// The engine cannot use a prefix on one server, and a peer would supply another part under the same keys.
		return badRequest("prefetch_to: MP server " + servers.Quote(prefetchTo) + " holds only one part of a " +
			"multi-node engine's KV cache; pin without prefetch_to, and send the prompt to the engine to load it")
	}
	return err
}

// idempotencyKey returns a request's event_id or Idempotency-Key header in the form of a pin ID, or "". A key that is
// not a valid ID is hashed.
func idempotencyKey(r *http.Request, eventID string) string {
	key := cmp.Or(eventID, strings.Trim(r.Header.Get("Idempotency-Key"), `"`))
	if key == "" || len(key) <= directory.MaxPinID && pinIDPattern.MatchString(key) {
		return key
	}
	sum := sha256.Sum256([]byte(key))
	return fmt.Sprintf("key-%x", sum[:16])
}

// usesLegacyPins reports whether the cluster is at a format level that stores pins per key. Below level 2 the log takes
// no pin entry at all, and a new cluster is about to raise its level, so the request waits as a pin object.
func (s *Server) usesLegacyPins(r *http.Request) (bool, error) {
	level := s.opts.State.Registry().Level()
	if level >= registry.Level4 {
		return false, nil
	}
	if err := s.UpToDate(r, replica.DefaultHold); err != nil { // the level may have risen without this replica
		return false, err
	}
	level = s.opts.State.Registry().Level()
	return level >= registry.Level2 && level < registry.Level4, nil
}

// pinObject commits the request for a pin object.
func (s *Server) pinObject(w http.ResponseWriter, r *http.Request, spec *pinSpec) (pinResponse, error) {
	request := directory.PinRequest{
		Request: requestNumber("pin "+spec.id, spec.requestKey, &spec.prompt), ID: spec.id, SingleUse: spec.singleUse,
		Scope: scopeOf(&spec.prompt), Prompt: directory.DigestPrompt(spec.prompt.Tokens),
		Until: spec.lease.Until, Renew: spec.lease.Renew, LeaseShare: s.opts.LeaseShare,
	}
	retryAdvice := adviceRetry
	if spec.id == "" && spec.lease.Until == 0 {
		retryAdvice = adviceCheckPins
	}
	var result directory.PinResult
	var numChunks int
	err := s.retryWhileStale(r, func(caughtUp bool) (directory.PinStatus, error) {
		request.Revision = s.opts.Directory.PinRevision()
		bound := s.opts.Directory.ChunkSize() != 0
		m := lookupMemory{question: spec.prompt}
		if _, err := s.prompt(&m); err != nil {
			return 0, err
		}
		numChunks = len(spec.prompt.Tokens) / m.search.Size
		if numChunks == 0 {
			result.Status = s.emptyPinStatus(&request, caughtUp)
			return result.Status, nil
		}
		request.ChunkSize, request.Width = int64(m.search.Size), m.search.Width
		request.Algorithm, request.TokenBytes = "", 0
		payload := m.search.Hashes
		if !bound {
			payload = directory.AppendPinTokens(payload, spec.prompt.Tokens)
			request.Algorithm, request.TokenBytes = s.opts.HashAlgorithm, int64(4*len(spec.prompt.Tokens))
		}
		var err error
		if request.Payload, err = s.uploadPayload(w, r, payload); err != nil {
			return 0, err
		}
		result, err = proposeOperatorWrite(s, w, r, fmt.Sprintf("a pin of %d chunks", numChunks), retryAdvice,
			coordinator.EncodePin(request), coordinator.DecodePinResult)
		if err == nil && spec.requestKey != "" && result.Status == directory.PinOK {
			if result.ID == "" {
				result.Status = directory.PinReleased
			} else if result.Until != 0 && (spec.lease.Until == 0 || result.Until < spec.lease.Until) {
				// The entry was a duplicate, but a repeated request still has to extend the existing lease.
				request.Request = rand.Uint64()
				return directory.PinStale, nil
			}
		}
		return result.Status, err
	})
	if err == nil {
		err = s.pinError(spec, result)
	}
	response := pinResponse{Chunks: numChunks, Keys: numChunks * request.Scope.World, Status: "pinned"}
	if err != nil || numChunks == 0 {
		return response, err
	}
	if result.ID == "" { // the entry was applied twice, and the pin ended in between
		result.ID, result.Until = spec.id, spec.lease.Until
	}
	if spec.id != "" || spec.lease.Until != 0 {
		response.ID, response.Expires = result.ID, rest.Seconds(result.Until*1e6)
	}
	return response, nil
}

// emptyPinStatus is the status of a request whose prompt is shorter than a chunk. Such a request has no entry, so only
// a replica that has caught up knows that it used the right chunk size.
func (s *Server) emptyPinStatus(request *directory.PinRequest, caughtUp bool) directory.PinStatus {
	if !caughtUp {
		return directory.PinStale
	}
	if _, taken := s.opts.Directory.PinByID(request.ID); taken {
		return directory.PinConflict
	}
	return directory.PinOK
}

// pinError returns the error for a rejected pin request, or nil.
func (s *Server) pinError(spec *pinSpec, result directory.PinResult) error {
	switch result.Status {
	case directory.PinFull:
		return tooManyPins()
	case directory.PinOverShare:
		return s.overShare(spec.prompt.Salt, result.LeasedBytes, result.LimitBytes)
	case directory.PinConflict:
		return pinConflict(spec.id)
	case directory.PinReleased:
		return rest.Problemf(codePinReleased, "nothing was pinned: this request has already created pin %q, "+
			"which has ended since", spec.id)
	}
	return nil
}

func tooManyPins() error {
	return rest.Problemf(rest.CodeBusy, "nothing was changed: there would be more than %d pinned keys, or more than "+
		"%d MiB of pins; release other pins first", directory.MaxPins, directory.MaxPinBytes>>20)
}

func pinConflict(id string) error {
	return rest.Problemf(codePinConflict, "pin ID %q belongs to another prompt", id)
}

// overShare returns the error for a lease beyond the tenant's share. leasedBytes is 0 if the amounts are unknown.
func (s *Server) overShare(salt string, leasedBytes, limitBytes int64) error {
	tenant := cmp.Or(salt, "_default")
	if leasedBytes == 0 {
		return rest.Problemf(codeLeaseShare, "the leases of %q would exceed %g of its quota", tenant, s.opts.LeaseShare)
	}
	return rest.Problemf(codeLeaseShare, "the leases of %q would take %.3g GiB, and may take %.3g GiB: %g of its quota",
		tenant, float64(leasedBytes)/gib, float64(limitBytes)/gib, s.opts.LeaseShare)
}

// retryWhileStale calls attempt until it fails or returns a status other than PinStale. Before each retry, the replica
// catches up with the leader. Retries stop when the client disconnects, so an abandoned request stays without effect.
func (s *Server) retryWhileStale(r *http.Request, attempt func(caughtUp bool) (directory.PinStatus, error)) error {
	deadline := time.Now().Add(replica.DefaultHold)
	for caughtUp := false; ; caughtUp = true {
		status, err := attempt(caughtUp)
		if err != nil || status != directory.PinStale {
			return err
		}
		if caughtUp && time.Now().After(deadline) {
			return rest.Problemf(rest.CodeBusy, "nothing was changed: concurrent requests kept changing the same pin "+
				"for %s; retry the request", replica.DefaultHold)
		}
		if err := cmp.Or(s.UpToDate(r, replica.DefaultHold), r.Context().Err()); err != nil {
			return err
		}
	}
}

// uploadPayload commits the parts of a payload that do not fit into the request's own entry.
func (s *Server) uploadPayload(w http.ResponseWriter, r *http.Request, data []byte) (directory.PinPayload, error) {
	uploads, payload := coordinator.SplitPinPayload(data, s.opts.Now())
	for _, entry := range uploads {
		// An unknown outcome is a 503 here, because an upload alone changes no pin.
		status, err := propose(s, w, r, replica.DefaultHold, "the upload of a large pin request", entry,
			coordinator.DecodePinStatus)
		if err != nil {
			return payload, err
		}
		if status != directory.PinOK {
			return payload, rest.Problemf(rest.CodeBusy,
				"nothing was changed: too many large pin requests are in progress; retry the request")
		}
	}
	return payload, nil
}

func scopeOf(q *wire.Lookup) directory.PinScope {
	return directory.PinScope{Space: chunks.Space{Model: q.Model, Salt: q.Salt, Tags: q.Tags}, World: max(q.World, 1)}
}

// keysOf returns the keys of a prompt, one per chunk and rank, and the number of chunks.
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

// prefetchPinned asks an MP server to prefetch one variant of a prompt that has just been pinned.
func (s *Server) prefetchPinned(r *http.Request, to string, q wire.Lookup) error {
	var search prompts.Search
	if s.prompts.Hash(q.Tokens, &search) == nil { // the pin has just used the same hasher
		q.Tags = s.prompts.ChooseVariant(search.Prompt(q.Space(), max(q.World, 1)), "", to)
	}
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
