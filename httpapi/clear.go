package httpapi

import (
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// A clear without tokens empties its location, so nothing that could be a prompt may be ignored. That includes null,
// which is how Go encodes an empty slice.

// bodyClear: tokens and the scope are kvctrl's own fields. Null tokens pass the schema only so that checkClearFields
// can explain the error.
var bodyClear = slices.Concat(rest.Schema{
	fieldInstance,
	fieldLocation,
	fieldEventID,
	{Name: "tokens", Kind: rest.KindInts, Nullable: true,
		Shape: map[string]any{"items": rest.Int64s["items"], "minItems": 1, "not": map[string]any{"type": "null"}},
		Doc:   "Token IDs of the prompt to remove. The list must not be empty or null. Default: remove all chunks."},
	rest.Closed,
}, scopeFields)

func (s *Server) clearRoute() replica.Route {
	return s.commandRoute("/clear", registry.CommandClear, bodyClear, "Remove one prompt or all chunks from an "+
		"instance's location; a prompt or a disk needs the engine plugin, without which a clear can make a busy "+
		"engine give wrong answers")
}

// checkClearFields checks that the body of a clear has either a prompt, or nothing that would describe one.
func checkClearFields(vs rest.Values) error {
	fault := func(name, problem string) error {
		return rest.Faults{{Type: "value_error", Loc: []any{"body", name}, Input: vs[name].Raw,
			Msg: "Value error, " + problem}}
	}
	switch tokens := vs["tokens"]; {
	case tokens.Null:
		return fault("tokens", "the prompt is null; to clear the whole location, omit tokens")
	case tokens.Present && len(tokens.Ints) == 0:
		return fault("tokens", "the prompt is empty; to clear the whole location, omit tokens")
	case tokens.Present:
		return nil
	}
	for _, name := range scopeFields.Names() {
		if vs[name].Present {
			return fault(name, name+" needs tokens, because a clear can select chunks only by prompt")
		}
	}
	return nil
}
