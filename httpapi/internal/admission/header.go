package admission

import (
	"errors"
	"fmt"
	"net/http"

	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

// headerThrottle carries a share.Throttle in the leader's response to a forwarded command.
const (
	headerThrottle = "Kvctrl-Throttle"
	throttleFormat = "duration-ns=%d interval-ns=%d by-length=%t"
)

// ThrottleOf returns the throttle of a refusal, or zero for any other error.
func ThrottleOf(err error) share.Throttle {
	if full, ok := errors.AsType[*share.FullError](err); ok {
		return full.Throttle
	}
	return share.Throttle{}
}

// WriteHeader adds a throttle to the response for another replica, unless it is zero.
func WriteHeader(header http.Header, t share.Throttle) {
	if t.Duration > 0 {
		header.Set(headerThrottle, fmt.Sprintf(throttleFormat, t.Duration, t.Interval, t.IsByLength))
	}
}

// ReadHeader returns the throttle in the leader's response, or zero.
func ReadHeader(header http.Header) (t share.Throttle) {
	text := header.Get(headerThrottle)
	if text == "" {
		return t
	}
	if _, err := fmt.Sscanf(text, throttleFormat, &t.Duration, &t.Interval, &t.IsByLength); err != nil {
		return share.Throttle{}
	}
	return t
}
