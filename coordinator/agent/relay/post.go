package relay

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// maxResponseBytes limits the responses that the relay reads itself.
const maxResponseBytes = 64 << 10

// payload is the body of one POST /events.
type payload struct {
	io.ReadCloser
	size   int64
	coding string // the Content-Encoding, if any
}

// postEvents sends a body of events to one replica, and closes it. It returns nil if they are committed.
func (s *replicaSet) postEvents(ctx context.Context, replica *url.URL, c credential, body payload) error {
	defer body.Close()
	req := (&http.Request{
		Method:        http.MethodPost,
		URL:           &url.URL{Path: "/events"},
		Header:        http.Header{"Content-Type": {"application/json"}, rest.HeaderCommit: {"required"}},
		ContentLength: body.size,
		Body:          body.ReadCloser,
	}).WithContext(ctx)
	if body.coding != "" {
		req.Header.Set("Content-Encoding", body.coding)
	}
	c.addTo(req.Header)
	resp, err := s.send(replica, req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes)) // The status counts even without the text.
	isWebPage := strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html")
	if resp.StatusCode/100 == 2 && !isWebPage {
		return nil
	}
	err = fmt.Errorf("%d %s: %s", resp.StatusCode, http.StatusText(resp.StatusCode), redactError(text))
	if isRejection(resp.StatusCode, text) {
		err = rejection{error: err, status: resp.StatusCode}
	} else if resp.StatusCode == http.StatusRequestEntityTooLarge {
		err = fmt.Errorf("%w: %d bytes", errProxyLimit, body.size)
	}
	if body.coding != "" && !isTransient(resp) && !verdictOf(err).isRejection() {
		return fmt.Errorf("%w: %w", errCompressedRejected, err)
	}
	return err
}

// errCompressedRejected marks a response that may only mean that a proxy does not understand zstd.
var errCompressedRejected = errors.New("compressed events were refused")

// errProxyLimit means that a proxy in front of the replica has responded with 413.
var errProxyLimit = errors.New("413 Request Entity Too Large: the body exceeds a proxy's size limit")

// rejection is an error with which kvctrl itself has refused events.
type rejection struct {
	error
	status int
}

// rejectionStatus returns the HTTP status of a refusal, and 0 for any other error.
func rejectionStatus(err error) int {
	r, _ := errors.AsType[rejection](err)
	return r.status
}

// isRejection tells kvctrl's refusals from the errors of a proxy or a TLS listener, which use the same statuses.
func isRejection(status int, body []byte) bool {
	switch status {
	case http.StatusUnauthorized: // A proxy may check the keys on kvctrl's behalf.
		return true
	case http.StatusUnprocessableEntity: // Validation errors have no code, and may be truncated.
		return bytes.Contains(body, []byte(`"detail"`))
	}
	var response errorResponse
	if json.Unmarshal(body, &response) != nil {
		return false
	}
	switch response.Code {
	case "bad_body":
		return !strings.HasPrefix(response.Detail, "incomplete request body") // That is the network's fault.
	case "forbidden", "too_large", "internal":
		return true
	}
	return false
}

// redactError returns the part of an error response that is safe to log, truncated to 1 KiB. Validation errors are
// reduced to their location and message, because they also echo the input, with its salts and token IDs.
func redactError(responseBody []byte) string {
	var response struct{ Detail json.RawMessage }
	if json.Unmarshal(responseBody, &response) != nil {
		return "invalid response"
	}
	var validationErrors []struct {
		Loc json.RawMessage `json:"loc"`
		Msg string          `json:"msg"`
	}
	text := []byte(response.Detail)
	if json.Unmarshal(text, &validationErrors) == nil {
		text, _ = json.Marshal(validationErrors[:min(len(validationErrors), 10)])
	}
	return string(text[:min(len(text), 1<<10)])
}
