package estimate

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/internal/encoding/bytesize"
)

// Difference names the respect in which a variation differs from the configured setup.
func (s Setup) Difference(configured Setup) string {
	switch {
	case s.Routers != configured.Routers:
		return s.describeRouters()
	case s.RouterRestartSeconds != configured.RouterRestartSeconds:
		return s.describeRestarts()
	case s.Rollout != configured.Rollout:
		return s.describeRollout()
	}
	return s.describeP2P()
}

func (s Setup) String() string {
	text := s.describeRouters() + ", " + s.describeRestarts() + ", " + s.describeP2P()
	if s.Rollout {
		text += ", " + s.describeRollout()
	}
	return text
}

func (s Setup) describeRollout() string {
	if s.Rollout {
		return "a rollout"
	}
	return "no rollout"
}

func (s Setup) describeRouters() string {
	if s.Routers == 1 {
		return "1 router replica"
	}
	return fmt.Sprintf("%d router replicas", s.Routers)
}

func (s Setup) describeRestarts() string {
	if s.RouterRestartSeconds == 0 {
		return "no router restarts"
	}
	return "a router restart every " + Seconds(s.RouterRestartSeconds)
}

func (s Setup) describeP2P() string {
	if s.P2P {
		return "P2P"
	}
	return "no P2P"
}

// Describe returns the size of L1, followed by that of L2 if there is one.
func (c Capacity) Describe(sharedL2 bool) string {
	switch {
	case c.l2() == 0:
		return c.String()
	case sharedL2:
		return fmt.Sprintf("%s (shared L2: %s)", c, c.l2Size())
	}
	return fmt.Sprintf("%s (L2: %s)", c, c.l2Size())
}

func (c Capacity) l2Size() Capacity { return Capacity{Bytes: c.L2Bytes, Tokens: c.L2Tokens} }

// String returns the size of L1.
func (c Capacity) String() string {
	if c.Bytes > 0 {
		return bytesize.Format(c.Bytes)
	}
	return Count(c.Tokens) + " tokens"
}

// Count formats a large number, such as 4.1M.
func Count(n int64) string {
	value := float64(n)
	units := []string{"", "k", "M", "G", "T"}
	for ; value >= 1000 && len(units) > 1; units = units[1:] {
		value /= 1000
	}
	decimals := 1
	if value >= 100 {
		decimals = 0
	}
	return strings.TrimSuffix(strconv.FormatFloat(value, 'f', decimals, 64), ".0") + units[0]
}

// Percent formats a fraction as a percentage.
func Percent(fraction float64) string { return fmt.Sprintf("%.1f%%", 100*fraction) }

// Seconds formats a duration with a precision that suits its length, such as 0.25s or 1h5m.
func Seconds(seconds float64) string {
	if seconds < 60 {
		return strconv.FormatFloat(seconds, 'f', 2, 64) + "s"
	}
	text := time.Duration(seconds * float64(time.Second)).Round(time.Second).String()
	return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(text)
}
