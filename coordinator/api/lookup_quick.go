package api

import (
	"net/http"

	"github.com/kvctrl/kvctrl/coordinator/wire"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

// This file connects /directory/lookup and /directory/match to the HTTP fast path (httpapi/quick).

// quickHandler is the fast-path version of lookupHandler. It calls serve without a ResponseWriter, and takes the
// response from the buffers. It leaves errors and responses that must be streamed to net/http, so serve must not count
// those lookups.
func quickHandler(parse func(body []byte, into *wire.Lookup) error,
	serve func(w http.ResponseWriter, bufs *lookupBuffers) error) func(string, []byte, []byte) ([]byte, string, bool) {
	return func(contentType string, body, into []byte) (response []byte, miss string, ok bool) {
		bufs := lookupPool.Get().(*lookupBuffers)
		defer bufs.release()
		bufs.counted = true
		bufs.suitsFastPath = false
		if contentType != "application/json" || parse(body, &bufs.request) != nil || serve(nil, bufs) != nil ||
			!bufs.suitsFastPath {
			return into, "", false
		}
		return append(into, bufs.response...), "", true
	}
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
