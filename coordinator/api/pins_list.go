package api

import (
	"fmt"
	"math"
	"net/http"
	"strconv"

	"github.com/gorilla/mux"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// pinObjectJSON is a pin or lease in a response.
type pinObjectJSON struct {
	ID      string       `json:"pin_id"`
	Kind    string       `json:"kind"`
	Model   string       `json:"model_name"`
	World   int          `json:"world_size,omitempty"`
	Salt    string       `json:"cache_salt"`
	Tags    chunks.Tags  `json:"tags"`
	Chunks  int          `json:"chunks"`
	Count   int64        `json:"pin_count"`
	Expires rest.Seconds `json:"expires_at,omitempty"`
	Renew   int64        `json:"renew_seconds,omitempty"`
}

func newPinObjectJSON(p directory.PinInfo) pinObjectJSON {
	return pinObjectJSON{
		ID: p.ID, Kind: p.Kind.String(),
		Model: p.Scope.Model, World: p.Scope.World, Salt: p.Scope.Salt, Tags: p.Scope.Tags,
		Chunks: p.Chunks, Count: p.Count, Expires: rest.Seconds(p.Until * 1e6), Renew: p.Renew,
	}
}

func (s *Server) getPin(w http.ResponseWriter, r *http.Request) error {
	id := mux.Vars(r)["pin_id"]
	pin, ok := s.opts.Directory.PinByID(id)
	if !ok {
		return pinNotFound(id)
	}
	return s.WriteJSON(w, http.StatusOK, newPinObjectJSON(pin))
}

// pinFilter holds the query parameters of both lists of pins.
type pinFilter struct {
	model, salt   string
	offset, limit int
}

func pinFilterOf(r *http.Request) (f pinFilter, err error) {
	q := rest.QueryOf(r)
	f.salt, _ = q.Get("cache_salt")
	f.model, _ = q.Get("model_name")
	f.offset = int(q.Within("offset", 0, 0, math.MaxInt))
	f.limit = int(q.Within("limit", 1000, 1, 10_000))
	return f, q.Err()
}

func (s *Server) listPinObjects(w http.ResponseWriter, r *http.Request) error {
	f, err := pinFilterOf(r)
	if err != nil {
		return err
	}
	total, page := s.opts.Directory.PinObjects(f.model, f.salt, f.offset, f.limit)
	pins := make([]pinObjectJSON, len(page))
	for i, p := range page {
		pins[i] = newPinObjectJSON(p)
	}
	return s.WriteJSON(w, http.StatusOK, struct {
		Total int             `json:"total"`
		Pins  []pinObjectJSON `json:"pins"`
	}{total, pins})
}

// listPinnedKeys lists pins per key, in LMCache's format.
func (s *Server) listPinnedKeys(w http.ResponseWriter, r *http.Request) error {
	f, err := pinFilterOf(r)
	if err != nil {
		return err
	}
	total, page := s.opts.Directory.Pins(f.model, f.salt, f.offset, f.limit)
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
