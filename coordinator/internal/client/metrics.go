package client

import (
	"context"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// Metrics returns a server's GET /metrics, and the time of the response by the server's clock, which is zero if
// unknown. An error is an *Error with a short cause for display, such as "connection refused".
func (c *Client) Metrics(ctx context.Context, server directory.Server) (text []byte, serverTime time.Time, err error) {
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/metrics", nil, nil)
	if requestErr, ok := errors.AsType[*Error](err); ok {
		return nil, time.Time{}, &Error{Failure: requestErr.Failure, Why: portFailure(ctx, err).PortError}
	}
	switch {
	case err != nil:
		return nil, time.Time{}, errorf(Unreachable, "%v", err)
	case resp.rejectsKey():
		return nil, time.Time{}, errorf(Refused, "the server rejects the API key")
	case resp.status == http.StatusUnauthorized || resp.status == http.StatusForbidden:
		return nil, time.Time{}, errorf(Refused, "%s", proxyFailure(resp.status).PortError)
	case resp.status != http.StatusOK:
		return nil, time.Time{}, errorf(Refused, "GET /metrics returned %d %s", resp.status,
			http.StatusText(resp.status))
	}
	return resp.body, resp.serverTime(), nil
}

// maxCounter is the largest value that a float64 counts exactly.
const maxCounter = 1 << 53

// ParseSample parses the labels and the value that follow a metric name. It returns one label, or "" if that is absent.
func ParseSample(text, labelName string) (labelValue string, value float64, ok bool) {
	text, hasLabels := strings.CutPrefix(strings.TrimSpace(text), "{")
	for hasLabels {
		text = strings.TrimLeft(text, ", \t")
		if rest, closed := strings.CutPrefix(text, "}"); closed {
			text = rest
			break
		}
		name, rest, _ := strings.Cut(text, "=")
		var label string
		if label, text, ok = cutQuoted(strings.TrimSpace(rest)); !ok {
			return "", 0, false
		}
		if strings.TrimSpace(name) == labelName {
			labelValue = label
		}
	}
	number, _, _ := strings.Cut(strings.TrimSpace(text), " ") // A timestamp may follow.
	value, err := strconv.ParseFloat(number, 64)
	return labelValue, value, err == nil && value >= 0 && value <= maxCounter
}

var unescapeLabel = strings.NewReplacer(`\\`, `\`, `\"`, `"`, `\n`, "\n")

// cutQuoted returns the label value at the start of text, and the text after it.
func cutQuoted(text string) (value, rest string, ok bool) {
	if !strings.HasPrefix(text, `"`) {
		return "", "", false
	}
	for i := 1; i < len(text); i++ {
		switch text[i] {
		case '\\':
			i++
		case '"':
			return unescapeLabel.Replace(text[1:i]), text[i+1:], true
		}
	}
	return "", "", false
}
