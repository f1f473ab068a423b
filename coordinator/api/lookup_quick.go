package api

import (
	"errors"
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file connects /directory/lookup and /directory/match to the HTTP fast path (httpapi/quick).

// errLongResponse means that a response must be streamed, which the fast path cannot do.
var errLongResponse = errors.New("the response is too long for the fast path")

// quickFunc is the type of replica.Route.Quick.
type quickFunc = func(contentType string, body, into []byte) (response []byte, miss string, ok bool)

// quickHandler is the fast-path version of lookupHandler. encode puts the whole response into bufs.response. After any
// error, net/http serves the request again, so encode must not count a lookup for which it returns one.
func quickHandler(parse lookupParser, encode func(bufs *lookupBuffers) error) quickFunc {
	return func(contentType string, body, into []byte) (response []byte, miss string, ok bool) {
		if contentType != "application/json" {
			return into, "", false
		}
		bufs := lookupPool.Get().(*lookupBuffers)
		defer bufs.release()
		if err := parse(body, &bufs.request); err != nil {
			return into, "", false
		}
		bufs.counted = true
		if err := encode(bufs); err != nil {
			return into, "", false
		}
		return append(into, bufs.response...), "", true
	}
}

// encodeShortLookup puts the response of POST /directory/lookup into bufs.response, or returns errLongResponse.
func (s *Server) encodeShortLookup(bufs *lookupBuffers) error {
	if s.mayHaveLongResponse(&bufs.request) {
		return errLongResponse
	}
	out := listWriter{buf: bufs.response[:0]}
	if err := s.writeLookup(&out, bufs); err != nil {
		return err
	}
	if out.isLong {
		return errLongResponse
	}
	return nil
}

// mayHaveLongResponse estimates whether the token IDs alone would make the response of /directory/lookup longer than
// one block. The fast path declines such a request before it does the work.
func (s *Server) mayHaveLongResponse(request *wire.Lookup) bool {
	tokenIDs := len(request.Tokens)*request.World + len(request.Keys)*s.prompts.ChunkSize()
	return tokenIDs*len("123456,") >= listFlushBytes
}

// isPlainLookup reports whether the fast path is likely to accept a client's next request, if it resembles r.
// Otherwise, its connection would change paths twice for every request.
func isPlainLookup(r *http.Request) bool {
	contentType := r.Header.Get("Content-Type")
	return r.URL.RawQuery == "" && r.ContentLength > 0 && r.ContentLength <= rest.KeepBody && hitrate.Counts(r) &&
		(contentType == "" || contentType == "application/json")
}
