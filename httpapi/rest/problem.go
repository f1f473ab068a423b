package rest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"

	"github.com/kvctrl/kvctrl/cluster"
)

// Problem is a request error with a machine-readable code. The code's ErrorClass determines the response.
type Problem struct {
	Code      Code
	Detail    string         // the message for the client
	Plain     bool           // do not append the code's advice, for example because Detail must match LMCache's message
	More      json.Marshaler // optional JSON object whose fields are added to the response
	closeConn bool           // close the connection, because the request body was not read completely
}

func (p *Problem) Error() string { return p.Detail }

// Problemf returns a Problem with the given code and a formatted detail.
func Problemf(c Code, format string, args ...any) *Problem {
	return &Problem{Code: c, Detail: fmt.Sprintf(format, args...)}
}

// problemBody is the JSON body of the error response for a Problem. LMCache's clients read only detail.
type problemBody struct {
	Detail string          `json:"detail"`
	Code   Code            `json:"code"`
	Leader *cluster.Leader `json:"leader,omitempty"`
}

// marshalWith encodes b as a JSON object, followed by the fields of the object extra, which may be nil.
func (b problemBody) marshalWith(extra json.Marshaler) ([]byte, error) {
	body, err := PlainJSON(b)
	if err != nil || extra == nil {
		return body, err
	}
	extraFields, err := PlainJSON(extra)
	if err != nil || len(extraFields) <= len("{}") {
		return body, err
	}
	body[len(body)-1] = ',' // Replace the closing brace.
	return append(body, extraFields[1:]...), nil
}

// HeaderCode carries the error code in responses to other replicas, which then need not parse the body.
const HeaderCode = "Kvctrl-Code"

// StatusClientGone is the status recorded in metrics if the client disconnected before the response, as in nginx.
const StatusClientGone = 499

// writeProblem writes the error response for a handler's error: 499 if the client has disconnected, 422 for Faults,
// and otherwise the status of the error's Code.
func (s *Server) writeProblem(w http.ResponseWriter, r *http.Request, err error) {
	if r.Context().Err() != nil && s.Life.Err() == nil && errors.Is(err, context.Canceled) {
		// The client has disconnected. The status is for our metrics, and for a follower that still receives it.
		w.WriteHeader(StatusClientGone)
		return
	}
	if fs, ok := errors.AsType[Faults](err); ok {
		s.writeFaults(w, fs, contentTypeHint(r, fs))
		return
	}
	p := s.Explain(err)
	if s.Life.Err() != nil && errors.Is(err, context.Canceled) {
		p = &Problem{Code: CodeStopping, Detail: "this replica is stopping"}
	}
	status, detail := s.PrepareErrorResponse(w, r, p)
	response := problemBody{Detail: detail, Code: p.Code}
	if p.Code == CodeNotLeader || p.Code == CodeNoLeader {
		if l, ok := s.Node.Leader(); ok {
			response.Leader = &l
		}
	}
	if requestInfoOf(r).Peer {
		w.Header().Set(HeaderCode, string(p.Code))
	}
	body, err := response.marshalWith(p.More)
	if err != nil {
		s.Logger.Error("cannot write response", "route", requestInfoOf(r).Route, "error", err)
		return
	}
	s.Write(w, status, "application/json", body)
}

// PrepareErrorResponse sets the response headers for a Problem, logs internal errors, and returns the HTTP status
// and the message, including any advice. The caller writes the body, in any encoding.
func (s *Server) PrepareErrorResponse(w http.ResponseWriter, r *http.Request, p *Problem) (status int, detail string) {
	class, known := Kinds[p.Code]
	if !known {
		class = Kinds[CodeInternal]
	}
	isUnexpected := p.Code == CodeInternal || !known
	if class.Status >= 500 && isUnexpected {
		s.Logger.Error("request failed", "route", requestInfoOf(r).Route, "error", p)
	}
	if class.Retry > 0 {
		w.Header().Set("Retry-After", strconv.Itoa(class.Retry))
	}
	if p.closeConn {
		w.Header().Set("Connection", "close")
	}
	if class.Advice != "" && !p.Plain {
		return class.Status, fmt.Sprintf("%s: %s", p.Detail, class.Advice)
	}
	return class.Status, p.Detail
}
