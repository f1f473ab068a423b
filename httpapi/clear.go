package httpapi

import (
	"cmp"
	"regexp"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/registry"
)

// A clear without tokens empties its location, so nothing that suggests a prompt may be ignored.

// bodyClear: tokens and the scope are kvctrl's own fields. Package strict rejects the names that resemble them.
var bodyClear = slices.Concat(rest.Schema{
	fieldInstance,
	fieldLocation,
	fieldEventID,
	{Name: "tokens", Kind: rest.KindInts, Nullable: true,
		Shape: map[string]any{"items": rest.Int64s["items"], "minItems": 1},
		Doc:   "Token IDs of the prompt to remove. The list must not be empty. Default: remove all chunks."},
}, scopeFields, rest.Schema{
	rest.Misspelled(regexp.MustCompile(`(?i)prompt|^(text|messages|inputs?|hashes|ids)([_-]?(ids|text))?$`),
		"to clear one prompt, send its token IDs as tokens"),
})

func (s *Server) clearRoute() replica.Route {
	route := s.commandRoute("/clear", registry.CommandClear, bodyClear, "Remove one prompt or all chunks from an "+
		"instance's location; a prompt or a disk needs the engine plugin, without which a clear can make a busy "+
		"engine give wrong answers")
	route.NewField = "tokens"
	return route
}

// checkClearFields checks that the body of a clear has either a prompt, or nothing that would describe one.
func checkClearFields(vs rest.Values, location string) error {
	fault := func(name, problem string) error {
		return rest.Faults{{Type: "value_error", Loc: []any{"body", name}, Input: vs[name].Raw,
			Msg: "Value error, " + problem}}
	}
	if tokens := vs["tokens"]; tokens.Present {
		if len(tokens.Ints) == 0 {
			return fault("tokens", "the prompt is empty; to clear the whole location, omit tokens")
		}
		return nil
	}
	isDisk := cmp.Or(aliases[location], location) == aliases["disk"]
	if vs["tokens"].Null && isDisk { // Earlier releases accept it for the CPU cache.
		return fault("tokens", "the prompt is null; to clear the whole disk, omit tokens")
	}
	for _, name := range scopeFields.Names() {
		if vs[name].Present {
			return fault(name, name+" needs tokens, because a clear can select chunks only by prompt")
		}
	}
	return nil
}
