package rest

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
)

// Fault is one validation error of a 422 response, in FastAPI's format.
type Fault struct {
	Type  string          `json:"type"` // pydantic's error type, such as "missing"
	Loc   []any           `json:"loc"`  // path to the invalid value, such as ["body", "tokens", 3]
	Msg   string          `json:"msg"`
	Input json.RawMessage `json:"input"`         // the invalid value
	Ctx   json.RawMessage `json:"ctx,omitempty"` // parameters of the violated constraint; see CtxOf
}

// Faults are the validation errors of a request's body or query. The response status is 422.
type Faults []Fault

func (f Faults) Error() string {
	parts := make([]string, len(f))
	for i, x := range f {
		parts[i] = fmt.Sprintf("%v: %s", x.Loc, x.Msg)
	}
	return strings.Join(parts, "; ")
}

// Add appends a fault, unless MaxFaults has been reached.
func (f *Faults) Add(fault Fault) {
	if len(*f) < MaxFaults {
		*f = append(*f, fault)
	}
}

// locate prefixes the location of each fault with loc, and sets raw as the input of faults that have none.
func (f Faults) locate(raw []byte, loc ...any) {
	for i := range f {
		f[i].Loc = append(loc[:len(loc):len(loc)], f[i].Loc...)
		if f[i].Input == nil {
			f[i].Input = raw
		}
	}
}

const (
	// MaxFaults limits the validation errors reported for one request. LMCache has no limit, and reports a million
	// errors for an array of a million invalid elements.
	MaxFaults = 64
	// MaxInput is the size limit, in bytes, of an invalid input that the error response echoes.
	MaxInput = 2048
)

// bodyLoc is the error location of the request body as a whole.
var bodyLoc = []any{"body"}

// NoBody is the validation error for a missing request body.
var NoBody = Faults{{Type: "missing", Loc: []any{"body"}, Msg: "Field required"}}

// CtxOf builds a Fault.Ctx object from alternating names and values. Each value must be an int or a string.
func CtxOf(pairs ...any) json.RawMessage {
	b := []byte{'{'}
	for i := 0; i < len(pairs); i += 2 {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(AppendString(b, pairs[i].(string)), ':')
		switch v := pairs[i+1].(type) {
		case int:
			b = strconv.AppendInt(b, int64(v), 10)
		case string:
			b = AppendString(b, v)
		}
	}
	return append(b, '}')
}

// notAnObject returns the validation error for a request body that is not a JSON object.
func notAnObject(input json.RawMessage) Fault {
	return Fault{Type: "model_attributes_type", Loc: []any{"body"},
		Msg: "Input should be a valid dictionary or object to extract fields from", Input: input}
}

// outOfRange returns pydantic's error for a number below minimum if tooLow is true, and above maximum otherwise.
func outOfRange(tooLow bool, minimum, maximum int64) Fault {
	if tooLow {
		return Fault{
			Type: "greater_than_equal",
			Msg:  fmt.Sprintf("Input should be greater than or equal to %d", minimum),
			Ctx:  CtxOf("ge", int(minimum)),
		}
	}
	return Fault{
		Type: "less_than_equal",
		Msg:  fmt.Sprintf("Input should be less than or equal to %d", maximum),
		Ctx:  CtxOf("le", int(maximum)),
	}
}

// OddTokenID returns the validation error for a token ID at loc that does not fit into 32 bits.
func OddTokenID(loc []any, id int64) Fault {
	f := outOfRange(id < 0, 0, math.MaxUint32)
	f.Loc = loc
	f.Input = strconv.AppendInt(nil, id, 10)
	return f
}

// truncatedJSONString encodes the first MaxInput bytes of b as a JSON string.
func truncatedJSONString(b []byte) json.RawMessage {
	return AppendString(nil, string(b[:min(len(b), MaxInput)]))
}

// writeFaults responds with 422 in FastAPI's format. Inputs longer than MaxInput are replaced by their size.
func (s *Server) writeFaults(w http.ResponseWriter, fs Faults, hint string) {
	trimmed := make(Faults, len(fs))
	for i, f := range fs {
		trimmed[i] = f
		if len(f.Input) > MaxInput {
			trimmed[i].Input = truncatedJSONString(fmt.Appendf(nil, "(%d bytes, omitted)", len(f.Input)))
		}
	}
	// Every input is valid JSON, so encoding cannot fail.
	response := struct {
		Detail Faults `json:"detail"`
		Hint   string `json:"hint,omitempty"`
	}{Detail: trimmed, Hint: hint}
	if err := s.WriteJSON(w, http.StatusUnprocessableEntity, response); err != nil {
		panic("bug: faults as JSON: " + err.Error())
	}
}
