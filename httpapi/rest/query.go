package rest

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"
)

// MaxTimeout is the largest value of the timeout query parameter.
const MaxTimeout = 10 * time.Minute

// query parses the query parameters of a request and collects their validation errors. As in LMCache, unknown
// parameters are ignored, and the last value of a repeated parameter wins.
type query struct {
	values url.Values
	faults Faults
}

// QueryOf returns a parser for the request's query parameters. Call its Err method after reading the parameters.
func QueryOf(r *http.Request) *query {
	q := &query{}
	if r.URL.RawQuery != "" {
		q.values = r.URL.Query()
	}
	return q
}

// Get returns a parameter and whether it was given.
func (q *query) Get(name string) (string, bool) {
	all := q.values[name]
	if len(all) == 0 {
		return "", false
	}
	return all[len(all)-1], true
}

// Fault records a validation error for the named parameter, with pydantic's error type, message and context.
func (q *query) Fault(name, typ, msg string, ctx json.RawMessage) {
	f := Fault{Type: typ, Loc: []any{"query", name}, Msg: msg, Ctx: ctx, Input: json.RawMessage("null")}
	if v, given := q.Get(name); given {
		f.Input = truncatedJSONString([]byte(v))
	}
	q.faults = append(q.faults, f)
}

// Err returns the recorded validation errors as Faults, or nil if there are none.
func (q *query) Err() error {
	if len(q.faults) > 0 {
		return q.faults
	}
	return nil
}

// Integer reads an integer parameter the way FastAPI does.
func (q *query) Integer(name string) (v int64, given bool) {
	s, given := q.Get(name)
	if !given {
		return 0, false
	}
	v, large, ok := parseIntString(s)
	if !ok || large != nil {
		q.Fault(name, "int_parsing", msgIntParsing, nil)
	}
	return v, true
}

// Within reads an integer parameter that must be from minimum to maximum, or returns def if it is absent.
func (q *query) Within(name string, def, minimum, maximum int64) int64 {
	before := len(q.faults)
	v, given := q.Integer(name)
	switch {
	case !given:
		return def
	case len(q.faults) > before:
	case v < minimum || v > maximum:
		f := outOfRange(v < minimum, minimum, maximum)
		q.Fault(name, f.Type, f.Msg, f.Ctx)
	}
	return v
}

// Boolean reads a boolean parameter the way FastAPI does, or returns def if it is absent.
func (q *query) Boolean(name string, def bool) bool {
	s, given := q.Get(name)
	if !given {
		return def
	}
	b, ok := parseBool(s)
	if !ok {
		q.Fault(name, "bool_parsing", "Input should be a valid boolean, unable to interpret input", nil)
	}
	return b
}

// Duration reads a duration such as 250ms, 2s or 1m30s, or a plain number of seconds.
func (q *query) Duration(name string, maximum time.Duration) (d time.Duration, given bool) {
	s, given := q.Get(name)
	if !given {
		return 0, false
	}
	d, err := time.ParseDuration(s)
	if err != nil {
		d, err = time.ParseDuration(s + "s")
	}
	if err != nil || d < 0 || d > maximum {
		q.Fault(name, "time_delta_parsing",
			fmt.Sprintf("Input should be a duration from 0 to %s, such as 250ms or 2s", maximum), nil)
		return 0, true
	}
	return d, true
}

// Timeout reads the timeout parameter of a write request, which must be positive. The result is 0 if it is absent.
func (q *query) Timeout() time.Duration {
	d, given := q.Duration("timeout", MaxTimeout)
	if given && d == 0 {
		q.Fault("timeout", "greater_than", "Input should be greater than 0", CtxOf("gt", 0))
	}
	return d
}

// Choice reads a parameter that must be one of words, with the error of a Python Literal type. The result is "" if
// the parameter is absent.
func (q *query) Choice(name string, words []string) string {
	return q.oneOfWords(name, "literal_error", words, "")
}

// Word reads a parameter that must be one of words, with the error of a Python Enum type. The result is def if the
// parameter is absent.
func (q *query) Word(name string, words []string, def string) string {
	return q.oneOfWords(name, "enum", words, def)
}

// oneOfWords implements Choice and Word. faultType is pydantic's error type for an invalid value.
func (q *query) oneOfWords(name, faultType string, words []string, def string) string {
	word, given := q.Get(name)
	if !given {
		return def
	}
	if !slices.Contains(words, word) {
		q.Fault(name, faultType, "Input should be "+joinAlternatives(words), CtxOf("expected", joinAlternatives(words)))
	}
	return word
}
