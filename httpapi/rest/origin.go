package rest

import (
	"mime"
	"net/http"
)

// sameOrigin detects cross-origin browser requests from their Sec-Fetch-Site and Origin headers.
var sameOrigin = http.NewCrossOriginProtection()

// IsCrossOriginWrite reports whether r may be a cross-site request forgery: a cross-origin POST that is not JSON.
// Browsers send JSON and other methods across origins only after a CORS preflight, which this server never
// approves. Such requests therefore come from a program, or from the web UI behind a proxy that rewrites Host.
func IsCrossOriginWrite(r *http.Request) bool {
	if r.Method != http.MethodPost || sameOrigin.Check(r) == nil {
		return false
	}
	media, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
	return media != "application/json"
}
