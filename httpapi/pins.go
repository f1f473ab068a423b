package httpapi

import (
	"encoding/json"
	"math"
	"net/http"
	"slices"

	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// Pins is the response of GET /pins.
type Pins struct {
	Instance string `json:"instance_id"`
	Total    int    `json:"total"` // on all pages
	Pins     []Pin  `json:"pins"`
}

// Pin is a prompt that an engine has pinned.
type Pin struct {
	EventID   string   `json:"event_id"`
	Location  string   `json:"location"`
	NumTokens int64    `json:"num_tokens"`
	ExpiresIn *float64 `json:"expires_in_seconds"` // nil if the pin does not expire
	Workers   []int64  `json:"worker_ids"`
	// These two need version 0.17 of the plugin.
	ID           string `json:"pin_id,omitempty"`
	PromptTokens int64  `json:"prompt_tokens,omitempty"`
	// Created is in Unix seconds, and needs version 0.18.
	Created float64 `json:"created_at,omitempty"`
}

// The default and the maximum of the limit parameter of GET /pins.
const (
	defaultPinLimit = 1000
	maxPinLimit     = 10_000
)

// pins handles GET /pins. The replicas do not know what an engine has pinned, so every request asks the engine.
func (s *Server) pins(w http.ResponseWriter, r *http.Request) error {
	if s.opts.Pins == nil {
		return &rest.Problem{Code: rest.CodeNotFound, Detail: "this replica does not serve in-process engines"}
	}
	q := rest.QueryOf(r)
	limit := int(q.Within("limit", defaultPinLimit, 1, maxPinLimit))
	offset := int(q.Within("offset", 0, 0, math.MaxInt32))
	deadline := q.Timeout()
	if err := q.Err(); err != nil {
		return err
	}
	instance := r.URL.Query().Get("instance_id")
	if instance == "" {
		return missing("query", "instance_id")
	}
	if err := s.WaitForConsistency(w, r, q); err != nil {
		return err
	}
	release, err := s.AdmitFor(share.Target{Member: instance})
	if err != nil {
		return err
	}
	defer release()
	all, err := s.opts.Pins(r.Context(), instance, deadline)
	if r.Context().Err() != nil {
		return r.Context().Err()
	}
	if err != nil {
		p := problemOf(err)
		p.Plain = p.Plain || p.Code == rest.CodeTimeout // That code's advice refers to an operation.
		return p
	}
	response := Pins{Instance: instance, Total: len(all), Pins: []Pin{}}
	for _, pin := range all[min(offset, len(all)):min(offset+limit, len(all))] {
		response.Pins = append(response.Pins, pinOf(pin))
	}
	return s.WriteJSON(w, http.StatusOK, response)
}

func pinOf(p executor.Pin) Pin {
	pin := Pin{
		EventID: p.EventID, Location: p.Location, NumTokens: p.Tokens, Workers: p.Ranks,
		ID: p.ID, PromptTokens: p.PromptTokens, Created: float64(p.Created) / 1e6,
	}
	if p.Expires {
		pin.ExpiresIn = new(math.Round(p.Remaining.Seconds()*1000) / 1000)
	}
	return pin
}

// checkUnpinFields checks that the body of an unpin selects either one prompt, one pin ID or all pins.
func checkUnpinFields(vs rest.Values) error {
	switch {
	case vs["all"].Boolean:
		return checkNoPrompt(vs, "all", "releases every pin", "pin_id")
	case vs["pin_id"].Present:
		if err := checkNoPrompt(vs, "pin_id", "names the pin"); err != nil {
			return err
		}
		return requireFields(vs, "location")
	}
	return requireFields(vs, "location", "tokens")
}

func requireFields(vs rest.Values, names ...string) error {
	var faults rest.Faults
	for _, name := range names {
		if !vs[name].Present {
			faults = slices.Concat(faults, missing("body", name))
		}
	}
	if len(faults) > 0 {
		return faults
	}
	return nil
}

// checkNoPrompt rejects a prompt, a scope and the other fields beside a selector. An engine does not know the scopes of
// its pins, so it would release those of other tenants too.
func checkNoPrompt(vs rest.Values, selector, effect string, others ...string) error {
	for _, name := range slices.Concat(scopeFields.Names(), []string{"tokens"}, others) {
		v := vs[name]
		namesPrompt := name == "tokens" && v.Present
		if namesPrompt || v.Str != "" || len(v.Texts) > 0 {
			return rest.Faults{{Type: "value_error", Loc: []any{"body", selector}, Input: vs[selector].Raw,
				Msg: "Value error, " + selector + " " + effect + ", so it cannot be combined with " + name}}
		}
	}
	return nil
}

// missing returns the error for a required field or query parameter.
func missing(where, name string) rest.Faults {
	return rest.Faults{{Type: "missing", Loc: []any{where, name}, Msg: "Field required",
		Input: json.RawMessage("null")}}
}
