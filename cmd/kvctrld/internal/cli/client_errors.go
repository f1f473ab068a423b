package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"strings"
)

// This file parses and classifies the errors of REST requests.

// errNoResponse means that a replica may have received a request, but no response arrived. The request may still take
// effect.
var errNoResponse = errors.New("no response")

// errTimeout marks a request that timed out. It wraps errNoResponse and has the same text.
var errTimeout = fmt.Errorf("%w", errNoResponse)

// responseError is an HTTP response whose status is not 2xx.
type responseError struct {
	status   int      // HTTP status code
	detail   string   // error message for the user
	code     string   // machine-readable error code, such as "no_leader"; "" if the server sent none
	warnings []string // of a failed operation
	state    string   // of the operation, if it has been recorded
}

func (e *responseError) Error() string {
	if e.code != "" {
		return fmt.Sprintf("%s (%d %s)", e.detail, e.status, e.code)
	}
	return fmt.Sprintf("%s (%d)", e.detail, e.status)
}

// asResponseError returns the responseError that err wraps. If err wraps none, the result has status 0.
func asResponseError(err error) responseError {
	if respErr, ok := errors.AsType[*responseError](err); ok {
		return *respErr
	}
	return responseError{}
}

// transportError classifies an error from the HTTP transport. The result wraps errNoResponse, unless the connection
// was never established. The URL is removed from the message, because callers add the address.
func transportError(ctx context.Context, err error) error {
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		err = urlErr.Err
	}
	if cause := context.Cause(ctx); errors.Is(cause, errNoResponse) {
		return cause
	}
	if isDialError(err) {
		return err
	}
	return fmt.Errorf("%w: %w", errNoResponse, err)
}

// isDialError reports whether err is a failure to connect, which proves that the replica did not receive the request.
func isDialError(err error) bool {
	opErr, ok := errors.AsType[*net.OpError](err)
	return ok && opErr.Op == "dial"
}

// isLocalFileError reports whether err comes from a file on this machine, so that trying another replica cannot help.
func isLocalFileError(err error) bool {
	return errors.As(err, new(*os.PathError)) || errors.As(err, new(*os.LinkError))
}

// isUnknownRoute reports whether err is the generic 404 for a route that a port does not serve. The port then belongs
// to the other plane, or the replica runs an older release.
func isUnknownRoute(err error) bool {
	respErr := asResponseError(err)
	return respErr.status == http.StatusNotFound && respErr.detail == "Not Found"
}

// isForbidden reports whether err says that the token's role does not allow the request.
func isForbidden(err error) bool { return asResponseError(err).status == http.StatusForbidden }

// isTransientError reports whether a failed read may succeed when it is repeated: no response arrived, the replica is
// unavailable, or the replica has not applied the operation's log entry yet.
func isTransientError(err error) bool {
	respErr := asResponseError(err)
	switch respErr.status {
	case 0, http.StatusServiceUnavailable, http.StatusGatewayTimeout, http.StatusInternalServerError:
		return true
	default:
		return respErr.code == "unknown_event"
	}
}

// unknownOutcomeError wraps err with a note that the operation may still run, and with the command that shows its
// outcome.
func unknownOutcomeError(operationID any, err error) error {
	return fmt.Errorf("operation %q: %w; it may still run, and kvctrld events shows its outcome", operationID, err)
}

// parseErrorResponse converts an error response to a *responseError. The body is normally {"detail": ..., "code": ...}.
// Any other body, such as a proxy's error page, becomes the message.
func parseErrorResponse(status int, body []byte) error {
	respErr := &responseError{status: status, detail: strings.TrimSpace(string(body))}
	var parsed struct {
		Detail   json.RawMessage `json:"detail"`
		Code     string          `json:"code"`
		Warnings []string        `json:"warnings"`
		Status   any             `json:"status"`
	}
	if json.Unmarshal(body, &parsed) == nil && len(parsed.Detail) > 0 {
		respErr.code = parsed.Code
		respErr.warnings = parsed.Warnings
		respErr.state, _ = parsed.Status.(string)
		respErr.detail = formatErrorDetail(parsed.Detail)
	}
	if respErr.detail == "" {
		respErr.detail = http.StatusText(status)
	}
	respErr.detail = routesToCommands(respErr.detail)
	if status == http.StatusUnauthorized {
		respErr.detail += "; pass an API token with --token-file or KVCTRL_TOKEN"
	}
	return respErr
}

// formatErrorDetail formats the "detail" field of an error response on one line. The field is a string, or for status
// 422 a list of validation errors in FastAPI's format.
func formatErrorDetail(detail json.RawMessage) string {
	var message string
	if json.Unmarshal(detail, &message) == nil {
		return message
	}
	var validationErrors []struct {
		Location []any  `json:"loc"`
		Message  string `json:"msg"`
	}
	if json.Unmarshal(detail, &validationErrors) != nil {
		return string(detail)
	}
	var messages []string
	for _, e := range validationErrors {
		messages = append(messages, strings.TrimSpace(fmt.Sprintln(e.Location...))+": "+e.Message)
	}
	return strings.Join(messages, "; ")
}

// commandForRoute maps the REST routes that servers mention in their advice to the equivalent CLI commands.
var commandForRoute = map[string]string{
	"GET /instances":          "kvctrld instances",
	"GET /controller/workers": "kvctrld workers",
	"GET /admin/status":       "kvctrld status",
	"GET /status":             "kvctrld status",
	"GET /cache/pins":         "kvctrld pins",
	"GET /cache/pin-objects":  "kvctrld pins",
	"GET /events":             "kvctrld events",
	"GET /events/{id}":        "kvctrld events ID",
	"GET /events/{event_id}":  "kvctrld events ID",
	"GET /quota":              "kvctrld quota",
	"POST /admin/chunk-size":  "kvctrld chunk-size",
	"POST /admin/forget":      "kvctrld forget",
	"POST /admin/join":        "kvctrld join",
	"POST /admin/leave":       "kvctrld leave",
	"POST /admin/transfer":    "kvctrld transfer",
}

// routePattern matches a REST route, such as "GET /instances", in a server's message.
var routePattern = regexp.MustCompile(`\b(?:GET|POST) /[\w/{}-]+`)

// routesToCommands replaces the REST routes in a server's message with the equivalent CLI commands. Routes without a
// command are left unchanged.
func routesToCommands(message string) string {
	return routePattern.ReplaceAllStringFunc(message, func(route string) string {
		return cmp.Or(commandForRoute[route], route)
	})
}
