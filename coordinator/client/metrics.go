package client

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// A server's metrics grow by 1 to 2 KB for each cache salt that it has seen, so they are read as a stream.
const (
	maxMetricsBytes     = 512 << 20
	maxMetricsLineBytes = 1 << 20
)

// Metrics calls visit with each line of a server's GET /metrics, which is valid only during the call. It returns the
// time of the response by the server's clock, which is zero if unknown. An error either comes from visit, or is an
// *Error with a short cause for display, such as "connection refused".
func (c *Client) Metrics(ctx context.Context, server directory.Server, visit func([]byte) error) (time.Time, error) {
	var invalid error
	resp, err := c.stream(ctx, server, http.MethodGet, "/metrics", nil, nil, func(body io.Reader) (err error) {
		invalid, err = visitLines(body, visit)
		return err
	})
	if requestErr, ok := errors.AsType[*Error](err); ok {
		return time.Time{}, &Error{Failure: requestErr.Failure, Why: portFailure(ctx, err).PortError}
	}
	switch {
	case err != nil:
		return time.Time{}, errorf(plan.Unreachable, "%v", err)
	case resp.rejectsKey():
		return time.Time{}, errorf(plan.Rejected, "the server rejects the API key")
	case resp.status == http.StatusUnauthorized || resp.status == http.StatusForbidden:
		return time.Time{}, errorf(plan.Rejected, "%s", proxyFailure(resp.status).PortError)
	case resp.status != http.StatusOK:
		return time.Time{},
			errorf(plan.Rejected, "GET /metrics returned %d %s", resp.status, http.StatusText(resp.status))
	}
	return resp.serverTime(), invalid
}

// visitLines calls visit with each line of a body. It tells invalid content from a failure to read.
func visitLines(body io.Reader, visit func([]byte) error) (invalid, readErr error) {
	lines := bufio.NewScanner(body)
	size := 0
	lines.Buffer(make([]byte, 32<<10), maxMetricsLineBytes)
	for invalid == nil && lines.Scan() {
		size += len(lines.Bytes()) + 1
		if size > maxMetricsBytes {
			return errorf(plan.BadResponse, "/metrics exceeds the limit of %d bytes", maxMetricsBytes), nil
		}
		invalid = visit(lines.Bytes())
	}
	if errors.Is(lines.Err(), bufio.ErrTooLong) {
		return errorf(plan.BadResponse, "a line of /metrics exceeds the limit of %d bytes", maxMetricsLineBytes), nil
	}
	return invalid, lines.Err()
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
