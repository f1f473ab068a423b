package rest

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/registry"
)

// WriteJSON answers with v as JSON. Fields appear in the order of the struct, and text
// stays UTF-8, as in FastAPI's answers.
func (s *Server) WriteJSON(w http.ResponseWriter, status int, v any) error {
	b, err := PlainJSON(v)
	if err != nil {
		return err
	}
	s.Write(w, status, "application/json", b)
	return nil
}

// PlainJSON returns v as JSON, without escapes for HTML.
func PlainJSON(v any) ([]byte, error) {
	var buf bytes.Buffer
	enc := json.NewEncoder(&buf)
	enc.SetEscapeHTML(false)
	if err := enc.Encode(v); err != nil {
		return nil, err
	}
	return buf.Bytes()[:buf.Len()-1], nil // without Encode's newline
}

func (s *Server) WriteText(w http.ResponseWriter, status int, text string) error {
	s.Write(w, status, "text/plain; charset=utf-8", []byte(text))
	return nil
}

// Write sends an answer.
func (s *Server) Write(w http.ResponseWriter, status int, contentType string, body []byte) {
	h := w.Header()
	h.Set("Content-Type", contentType)
	h.Set("Content-Length", strconv.Itoa(len(body)))
	w.WriteHeader(status)
	_, _ = w.Write(body) // an error means that the client has gone
}

// Seconds is a time in LMCache's format: Unix seconds, always with a fraction.
type Seconds registry.Micros

func (t Seconds) MarshalJSON() ([]byte, error) { return Float(float64(t) / 1e6).MarshalJSON() }

// Float is a number that is written as Python does, always with a fraction or an exponent.
type Float float64

func (f Float) MarshalJSON() ([]byte, error) { return []byte(f.String()), nil }

func (f Float) String() string {
	format := byte('f')
	if size := math.Abs(float64(f)); size >= 1e16 || size != 0 && size < 1e-4 {
		format = 'e'
	}
	s := strconv.FormatFloat(float64(f), format, -1, 64)
	if format == 'f' && !strings.Contains(s, ".") {
		s += ".0"
	}
	return s
}

// UnmarshalJSON reads what MarshalJSON has written.
func (t *Seconds) UnmarshalJSON(b []byte) error {
	s, err := strconv.ParseFloat(string(b), 64)
	*t = Seconds(math.Round(s * 1e6))
	return err
}

// AppendString appends s as a JSON string, with as few escapes as possible.
func AppendString(dst []byte, s string) []byte {
	const hex = "0123456789abcdef"
	dst = append(dst, '"')
	for i := 0; i < len(s); {
		switch c := s[i]; {
		case c == '"' || c == '\\':
			dst = append(dst, '\\', c)
		case c < 0x20:
			dst = append(dst, '\\', 'u', '0', '0', hex[c>>4], hex[c&15])
		case c < utf8.RuneSelf:
			dst = append(dst, c)
		default:
			r, n := utf8.DecodeRuneInString(s[i:])
			dst = utf8.AppendRune(dst, r) // invalid UTF-8 becomes U+FFFD
			i += n
			continue
		}
		i++
	}
	return append(dst, '"')
}

// asText returns bytes as a JSON string, truncated to maxInput.
func asText(b []byte) json.RawMessage {
	return AppendString(nil, string(b[:min(len(b), MaxInput)]))
}

// Problem is the error of a failed request.
type Problem struct {
	Code    Code
	Detail  string         // what happened, and to what
	Plain   bool           // no advice is appended to the detail, as in LMCache's own messages
	More    json.Marshaler // an object whose fields are added to the answer; nil for none
	closing bool           // the connection cannot be reused
}

func (p *Problem) Error() string { return p.Detail }

// Problemf returns a problem with a detail.
func Problemf(c Code, format string, args ...any) *Problem {
	return &Problem{Code: c, Detail: fmt.Sprintf(format, args...)}
}

// problemBody is the JSON answer for a problem. LMCache's clients read detail.
type problemBody struct {
	Detail string          `json:"detail"`
	Code   Code            `json:"code"`
	Leader *cluster.Leader `json:"leader,omitempty"`
}

// HeaderCode is the code of an error in answers to other replicas, so that the body need not
// be parsed.
const HeaderCode = "Kvctrl-Code"

// writeProblem answers a failed request.
func (s *Server) writeProblem(w http.ResponseWriter, r *http.Request, err error) {
	if r.Context().Err() != nil && s.Life.Err() == nil && errors.Is(err, context.Canceled) {
		// The client has disconnected. The status is for our own metrics.
		w.WriteHeader(StatusClientGone)
		return
	}
	var fs Faults
	if errors.As(err, &fs) {
		s.writeFaults(w, fs)
		return
	}
	p := s.Explain(err)
	if s.Life.Err() != nil && errors.Is(err, context.Canceled) {
		p = &Problem{Code: CodeStopping, Detail: "this replica is stopping"}
	}
	status, detail := s.Refuse(w, r, p)
	b := problemBody{Detail: detail, Code: p.Code}
	if p.Code == CodeNotLeader || p.Code == CodeNoLeader {
		if l, ok := s.Node.Leader(); ok {
			b.Leader = &l
		}
	}
	if askedOf(r).Peer {
		w.Header().Set(HeaderCode, string(p.Code))
	}
	body, err := b.with(p.More)
	if err != nil {
		s.Logger.Error("cannot write response", "route", askedOf(r).Route, "error", err)
		return
	}
	s.Write(w, status, "application/json", body)
}

// Refuse sets the headers of the answer to a failed request, whatever its encoding, and returns its
// status and what it says.
func (s *Server) Refuse(w http.ResponseWriter, r *http.Request, p *Problem) (status int, detail string) {
	kind, known := Kinds[p.Code]
	if !known {
		kind = Kinds[CodeInternal]
	}
	if kind.Status >= 500 && (p.Code == CodeInternal || !known) {
		s.Logger.Error("request failed", "route", askedOf(r).Route, "error", p)
	}
	if kind.Retry > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(kind.Retry))
	}
	if p.closing {
		w.Header().Set("Connection", "close")
	}
	if kind.Advice != "" && !p.Plain {
		return kind.Status, fmt.Sprintf("%s: %s", p.Detail, kind.Advice)
	}
	return kind.Status, p.Detail
}

// StatusClientGone is the status under which disconnected clients are commonly counted.
// Nobody receives it.
const StatusClientGone = 499

// writeFaults answers with 422 in FastAPI's format. It includes the invalid input, unless
// that is long.
func (s *Server) writeFaults(w http.ResponseWriter, fs Faults) {
	shown := make(Faults, len(fs))
	for i, f := range fs {
		shown[i] = f
		if len(f.Input) > MaxInput {
			shown[i].Input = asText(fmt.Appendf(nil, "(%d bytes, omitted)", len(f.Input)))
		}
	}
	// The input is a part of the body, so it is valid JSON, and this cannot fail.
	if err := s.WriteJSON(w, http.StatusUnprocessableEntity, struct {
		Detail Faults `json:"detail"`
	}{shown}); err != nil {
		panic("bug: faults as JSON: " + err.Error())
	}
}

// with returns the answer with the fields of another object behind its own.
func (b problemBody) with(other json.Marshaler) ([]byte, error) {
	own, err := PlainJSON(b)
	if err != nil || other == nil {
		return own, err
	}
	more, err := PlainJSON(other)
	if err != nil || len(more) <= len("{}") {
		return own, err
	}
	return append(append(own[:len(own)-1], ','), more[1:]...), nil
}

// What follows is the table of what can go wrong in every REST server: error -> code -> what has happened to
// the request, status, when to retry, advice.

// Code identifies why a request failed.
type Code string

// Verdict says what has happened to a request that failed, whichever replica says so.
type Verdict uint8

const (
	Final     Verdict = iota // it is answered: trying again would not help
	NotDone                  // nobody has begun it: try again
	MaybeDone                // it may have been done
)

// KindOf says what errors with a certain code mean, and how they are returned to clients.
type KindOf struct {
	Verdict
	Status int
	Retry  int    // seconds for Retry-After, set for every 503; 0 for none
	Advice string // appended to the detail
}

// Kinds has all codes.
var Kinds = map[Code]KindOf{}

func Define(c Code, k KindOf) Code {
	Kinds[c] = k
	return c
}

var (
	CodeBadBody  = Define("bad_body", KindOf{Status: 400})
	codeTooLarge = Define("too_large", KindOf{Status: 413})
	CodeNotFound = Define("not_found", KindOf{Status: 404})
	codeMethod   = Define("method_not_allowed", KindOf{Status: 405})
	CodeConflict = Define("conflict", KindOf{Status: 409})
	CodeTimeout  = Define("timeout", KindOf{Status: 504, Advice: "GET /events/{event_id} shows the current status"})
	CodeStarting = Define("starting",
		KindOf{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again, or use another replica"})
	CodeNoLeader       = Define("no_leader", KindOf{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again"})
	CodeNotLeader      = Define("not_leader", KindOf{Verdict: NotDone, Status: 503, Retry: 1, Advice: "try again"})
	CodeUnknownOutcome = Define("unknown_outcome", KindOf{Verdict: MaybeDone, Status: 503, Retry: 1,
		Advice: "retry with the same event_id: the command runs at most once"})
	CodeBusy  = Define("busy", KindOf{Status: 503, Retry: 1})
	codeStale = Define("stale", KindOf{Status: 503, Retry: 1,
		Advice: "try again, query the leader, or relax the read options (consistency, " +
			"max_staleness, min_index, timeout)"})
	CodeNotReady    = Define("not_ready", KindOf{Status: 503, Retry: 1})
	CodePartitioned = Define("partitioned",
		KindOf{Verdict: NotDone, Status: 503, Retry: 1, Advice: "use another replica"})
	CodeStopping = Define("stopping",
		KindOf{Verdict: NotDone, Status: 503, Retry: 1, Advice: "use another replica"})
	CodeUnknownNode = Define("unknown_node", KindOf{Status: 404, Advice: "GET /admin/status lists the replicas"})
	codeQuorum      = Define("quorum",
		KindOf{Status: 409, Advice: "force overrides this check, but the cluster may then be unable to commit writes"})
	codeNotVoter = Define("not_voter", KindOf{Status: 409})
	CodePeer     = Define("peer_unreachable",
		KindOf{Status: 409, Advice: "check that the replica is running and that this is its peer address"})
	codeRemoved     = Define("removed", KindOf{Status: 409, Advice: "start the replica with an empty data directory"})
	CodeInterrupted = Define("interrupted",
		KindOf{Status: 502, Advice: "to retry, send the command with a new event id"})
	CodeUnsent   = Define("unsent", KindOf{Status: 503, Retry: 1, Advice: "send the command again with a new event id"})
	CodeInternal = Define("internal", KindOf{Status: 500})
)

// sentinels maps the errors of cluster to codes. The first match counts.
var sentinels = []struct {
	is   error
	code Code
}{
	// This comes before its cause, which on its own would prove that nothing was done.
	{cluster.ErrUnknownOutcome, CodeUnknownOutcome},
	{cluster.ErrStopped, CodeStopping},
	{cluster.ErrStale, codeStale},
	{cluster.ErrStarting, CodeStarting}, // before ErrNoLeader and ErrForming, which it may be too
	{cluster.ErrNoLeader, CodeNoLeader},
	{cluster.ErrNotLeader, CodeNotLeader},
	{cluster.ErrIsLeader, CodeNotLeader}, // the replica that was to be asked is no longer another one
	{cluster.ErrBusy, CodeBusy},
	{cluster.ErrUnknownNode, CodeUnknownNode},
	{cluster.ErrQuorum, codeQuorum},
	{cluster.ErrConflict, CodeConflict},
	{cluster.ErrUnreachable, CodePeer},
	{cluster.ErrNotVoter, codeNotVoter},
	{cluster.ErrRemoved, codeRemoved},
	{cluster.ErrForming, CodeNotReady},
	{context.DeadlineExceeded, CodeTimeout},
}

// ProblemOf converts any error to a problem. Unexpected errors are bugs in kvctrl.
func ProblemOf(err error) *Problem {
	var (
		p     *Problem
		sense *SenselessError
	)
	switch {
	case errors.As(err, &p):
		return p
	case errors.As(err, &sense):
		return &Problem{Code: CodeBadBody, Detail: "There was an error parsing the body: " + sense.Why}
	}
	for _, s := range sentinels {
		if errors.Is(err, s.is) {
			return &Problem{Code: s.code, Detail: err.Error()}
		}
	}
	return &Problem{Code: CodeInternal, Detail: "internal error: " + err.Error()}
}
