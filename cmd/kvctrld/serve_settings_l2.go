package main

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/kvctrl/kvctrl/internal/app"
	"github.com/kvctrl/kvctrl/internal/l2policy"
)

// minPlainL2Limit is the smallest --l2-limit without a unit. A smaller number was probably meant in gigabytes, like
// LMCache's max_capacity_gb, and would empty every pool.
const minPlainL2Limit = 100_000

var (
	adapterType = regexp.MustCompile(`^[a-z][a-z0-9_-]*$`)
	sizeUnit    = regexp.MustCompile(`(?i)^([kmgtp]i?b?|b)$`)
)

// loadL2Policy completes a policy with the values of --l2-limit, and stores it in mp.
func loadL2Policy(s *loadState, mp *app.Coordinator, policy l2policy.Policy, limits []string) {
	for _, text := range rejoinL2Limits(limits) {
		adapter, limit, err := parseL2Limit(text)
		if earlier, repeated := policy.Limits[adapter]; err == nil && repeated && earlier != limit {
			err = fmt.Errorf("%q, but an earlier value sets another limit for the same pools", text)
		}
		if err != nil {
			s.errorf("l2-limit is %w", err)
			continue
		}
		if policy.Limits == nil {
			policy.Limits = map[string]int64{}
		}
		policy.Limits[adapter] = limit
	}
	if policy.Limits == nil && policy.MaxIdle == 0 {
		return
	}
	mp.Eviction.Policy = &policy
	if mp.Eviction.Every == 0 {
		s.errorf("l2-limit and l2-max-idle need eviction, but eviction-check-interval is 0 or extra-config disables " +
			"FleetEvictionController")
	}
}

// rejoinL2Limits reunites values such as "fs = 500 GiB", which the syntax of lists has split at their spaces.
func rejoinL2Limits(words []string) (values []string) {
	for _, word := range words {
		last := len(values) - 1
		continues := sizeUnit.MatchString(word) || strings.HasPrefix(word, "=")
		if last >= 0 && (continues || strings.HasSuffix(values[last], "=")) {
			values[last] += word
		} else {
			values = append(values, word)
		}
	}
	return values
}

// parseL2Limit parses [ADAPTER=]SIZE.
func parseL2Limit(text string) (adapter string, limit int64, err error) {
	size := strings.ToLower(text)
	if before, after, found := strings.Cut(size, "="); found {
		if adapter, size = before, unquote(after); !adapterType.MatchString(adapter) {
			return "", 0, fmt.Errorf("%q, want the type of an L2 adapter before the =, such as fs=500GiB", text)
		}
	}
	if size == "declared" {
		return adapter, l2policy.Declared, nil
	}
	limit, ok := parseByteSize(size)
	_, lacksUnit := parseInteger(size)
	switch {
	case !ok:
		return "", 0, fmt.Errorf("%q, want [ADAPTER=]SIZE, such as 500GiB, s3=10TB or declared", text)
	case limit == 0:
		return "", 0, fmt.Errorf("%q, want a size above 0; omit the setting for no limit", text)
	case lacksUnit && limit < minPlainL2Limit:
		return "", 0, fmt.Errorf("%q, which is only %d bytes: add a unit, such as %dGiB", text, limit, limit)
	}
	return adapter, limit, nil
}
