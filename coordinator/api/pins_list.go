package api

import (
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// pinObjectJSON is a pin or lease in the responses of GET /cache/pins/{id} and GET /cache/pin-objects.
type pinObjectJSON struct {
	ID      string       `json:"pin_id"`
	Kind    string       `json:"kind"` // "named", "lease", "counted" or "legacy"
	Model   string       `json:"model_name"`
	World   int          `json:"world_size,omitempty"`
	Salt    string       `json:"cache_salt"`
	Tags    chunks.Tags  `json:"tags"`
	Chunks  int          `json:"chunks"`
	Stored  *int         `json:"stored,omitempty"` // the chunks that are stored; omitted for legacy pins
	Count   int64        `json:"pin_count"`
	Created rest.Seconds `json:"created_at,omitempty"`    // omitted if unknown
	Expires rest.Seconds `json:"expires_at,omitempty"`    // omitted if the pin has no TTL
	Renew   int64        `json:"renew_seconds,omitempty"` // the TTL that restarts whenever an engine reads the prompt
}

// describePin converts a pin to its form in a response.
func (s *Server) describePin(pin directory.PinInfo) pinObjectJSON {
	var stored *int
	if hashes, width := s.opts.Directory.PinHashes(pin.Scope.Salt, pin.ID); hashes != nil {
		prompt := chunks.Prompt{Namespace: pin.Scope.Namespace, World: pin.Scope.World, Width: width, Hashes: hashes}
		stored = new(min(s.storedChunks(prompt), pin.Chunks))
	}
	return pinObjectJSON{
		ID:      pin.ID,
		Kind:    pin.Kind.String(),
		Model:   pin.Scope.Model,
		World:   pin.Scope.World,
		Salt:    pin.Scope.Salt,
		Tags:    pin.Scope.Tags,
		Chunks:  pin.Chunks,
		Stored:  stored,
		Count:   pin.Count,
		Created: rest.Seconds(pin.CreatedAt),
		Expires: rest.Seconds(pin.Until * 1e6),
		Renew:   pin.Renew,
	}
}

// handleGetPin handles GET /cache/pins/{id}. It responds with one pin or lease, or with 404.
func (s *Server) handleGetPin(w http.ResponseWriter, r *http.Request) error {
	id := mux.Vars(r)["pin_id"]
	tenant, err := pinTenantParam(r)
	if err != nil {
		return err
	}
	pin, status := s.opts.Directory.FindPin(id, tenant)
	if err := pinLookupError(id, status); err != nil {
		return err
	}
	return s.WriteJSON(w, http.StatusOK, s.describePin(pin))
}

// pinFilter holds the query parameters of GET /cache/pins and GET /cache/pin-objects.
type pinFilter struct {
	model, salt   string
	offset, limit int
}

// parsePinFilter reads the filter and the page of a list of pins from a request's query parameters.
func parsePinFilter(r *http.Request) (filter pinFilter, err error) {
	params := rest.QueryOf(r)
	filter.salt, _ = params.Get("cache_salt")
	filter.model, _ = params.Get("model_name")
	filter.offset = int(params.Within("offset", 0, 0, math.MaxInt))
	filter.limit = int(params.Within("limit", defaultPageSize, 1, maxPageSize))
	return filter, params.Err()
}

// listPins returns one page of a list of pins, and the length of the whole list. A served name selects the pins of all
// models that it stands for, one model after the other.
func listPins[T any](s *Server, filter pinFilter,
	list func(model, salt string, offset, limit int) (int, []T)) (total int, page []T) {
	var models []string
	for _, space := range s.pinnedNamespaces(chunks.Namespace{Model: filter.model}) {
		if !slices.Contains(models, space.Model) {
			models = append(models, space.Model)
		}
	}
	for _, model := range models {
		n, part := list(model, filter.salt, max(filter.offset-total, 0), filter.limit-len(page))
		total += n
		page = append(page, part...)
	}
	return total, page
}

// handleListPinObjects handles GET /cache/pin-objects. It lists one page of the pins and leases, oldest first.
func (s *Server) handleListPinObjects(w http.ResponseWriter, r *http.Request) error {
	filter, err := parsePinFilter(r)
	if err != nil {
		return err
	}
	total, page := listPins(s, filter, s.opts.Directory.PinObjects)
	pins := make([]pinObjectJSON, len(page))
	for i, p := range page {
		pins[i] = s.describePin(p)
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Total int             `json:"total"`
		Pins  []pinObjectJSON `json:"pins"`
	}{Total: total, Pins: pins})
}

// handleListPinnedKeys handles GET /cache/pins. It lists one page of the pinned keys with their pin counts, in
// LMCache's format.
func (s *Server) handleListPinnedKeys(w http.ResponseWriter, r *http.Request) error {
	filter, err := parsePinFilter(r)
	if err != nil {
		return err
	}
	total, page := listPins(s, filter, s.opts.Directory.Pins)
	out := listWriter{server: s, w: w}
	out.begin("total", total, "pins")
	for _, pin := range page {
		out.buf = wire.AppendKey(append(out.buf, `{"key":`...), fmt.Sprintf("%x", pin.Hash), pin.Key)
		out.buf = strconv.AppendInt(append(out.buf, `,"pin_count":`...), pin.Count, 10)
		if pin.Until != 0 {
			out.buf = append(strconv.AppendInt(append(out.buf, `,"expires_at":`...), pin.Until, 10), `.0`...)
		}
		out.buf = append(out.buf, `},`...)
		out.flushIfFull()
	}
	out.finish()
	return nil
}
