package settings

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2type"
)

// minPlainL2Limit is the smallest --l2-limit without a unit. A smaller number was probably meant in gigabytes, like
// LMCache's max_capacity_gb, and would empty every pool.
const minPlainL2Limit = 100_000

var (
	adapterType = regexp.MustCompile(`^[a-z][a-z0-9_-]*$`)
	// poolSelector matches a pattern, or SERVER/ADAPTER. It excludes a directory, and two values without a separator.
	poolSelector = regexp.MustCompile(`^([^=]*\*[^=]*|[^=/][^=]*/[a-z][a-z0-9_-]*(#[0-9]+)?)$`)
	sizeUnit     = regexp.MustCompile(`(?i)^([kmgtp]i?b?|b)$`)
)

// maxIdleSetting returns the setting --l2-max-idle. It is stricter than other durations: reading 180 (days) as seconds
// or 3M (months) as minutes would empty every pool.
func maxIdleSetting(target *time.Duration) *Option {
	o := setting(target, "l2-max-idle", 0, "", "delete L2 chunks that were not stored or used, in any tier, for this "+
		"long. It needs a unit, and ranges from 2m (minutes) to 365d; 0 disables expiry. Use the same value on all "+
		"replicas",
		satisfies("0 (off), or 2m to 365d", func(d time.Duration) bool {
			return d >= l2policy.MinIdle && d <= l2policy.MaxIdle
		}))
	parse := o.parse
	o.parse = func(texts []string) error {
		if err := parse(texts); err != nil {
			return err
		}
		text := values.Unquote(texts[len(texts)-1])
		var err error
		if n, lacksUnit := values.ParseNumber(values.Unquote(text)); lacksUnit && n != 0 {
			err = fmt.Errorf("%s is %q, which has no unit: add d for days, h for hours or m for minutes", o.Name, text)
		} else if strings.Contains(text, "M") {
			err = fmt.Errorf("%s is %q, but M could mean months or minutes: write months as days, such as 90d, and "+
				"minutes with a lowercase m", o.Name, text)
		}
		if err != nil {
			*target = 0 // The validator would add a misleading error about the range.
		}
		return err
	}
	return o
}

// loadL2Policy completes a policy with the values of --l2-limit, and stores it in mp.
func loadL2Policy(s *loadState, mp *coordinator.Coordinator, policy l2policy.Policy, limits []string) {
	for _, text := range rejoinL2Limits(limits) {
		selector, limit, err := parseL2Limit(text)
		if earlier, repeated := policy.Limits[selector]; err == nil && repeated && earlier != limit {
			err = fmt.Errorf("%q, but an earlier value sets another limit for the same pools", text)
		}
		if err != nil {
			s.errorf("l2-limit is %w", err)
			continue
		}
		if policy.Limits == nil {
			policy.Limits = map[string]int64{}
		}
		policy.Limits[selector] = limit
	}
	checkL2Exceptions(s, policy.Limits)
	policy.Unserved = slices.Compact(slices.Sorted(slices.Values(policy.Unserved)))
	if policy.Limits == nil && policy.MaxIdle == 0 && policy.Unserved == nil {
		return
	}
	mp.Eviction.Policy = &policy
	if mp.Eviction.Interval == 0 && (policy.Limits != nil || policy.MaxIdle > 0) {
		s.errorf("l2-limit and l2-max-idle need eviction, but eviction-check-interval is 0 or extra-config disables " +
			"FleetEvictionController")
	}
}

// checkL2Exceptions rejects an unknown adapter whose limit may be above the general one. If its name is misspelled, the
// general limit would apply to the pool that was meant, and delete most of it. Other unknown adapters get a warning.
func checkL2Exceptions(s *loadState, limits map[string]int64) {
	general, hasGeneral := limits[l2policy.AnyAdapter]
	for _, adapter := range slices.Sorted(maps.Keys(limits)) {
		if adapter == l2policy.AnyAdapter || l2policy.NamesPools(adapter) || l2type.IsKnown(adapter) {
			continue
		}
		mayBeHigher := limits[adapter] > general || limits[adapter] == l2policy.Declared
		if hasGeneral && mayBeHigher {
			s.errorf("l2-limit names the unknown adapter %q, want a type such as fs, fs_native, s3, valkey or resp, "+
				"or a pool such as mp-1/fs. If the name is right, give each adapter its own limit instead of a "+
				"general one", adapter)
		} else {
			s.warnf("l2-limit names the unknown adapter %q, so it may limit nothing; for one server's disk, write "+
				"its pool, such as %s/fs", adapter, adapter)
		}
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

// parseL2Limit parses [POOLS=]SIZE. A pool's name is case-sensitive, like the server ID in it.
func parseL2Limit(text string) (selector string, limit int64, err error) {
	size := strings.ToLower(text)
	if i := strings.LastIndexByte(text, '='); i >= 0 {
		selector = values.Unquote(text[:i])
		size = values.Unquote(strings.ToLower(text[i+1:]))
		if !l2policy.NamesPools(selector) {
			selector = strings.ToLower(selector)
		}
		if !adapterType.MatchString(selector) && !poolSelector.MatchString(selector) {
			return "", 0, fmt.Errorf("%q, want an adapter type, a pool or a pattern before the =, such as fs=500GiB, "+
				"mp-1/fs=1TiB or gpu-*/fs=2TiB", text)
		}
	}
	if size == "declared" {
		return selector, l2policy.Declared, nil
	}
	limit, ok := values.ParseByteSize(size)
	_, isInteger := values.ParseInteger(size)
	_, isNumber := values.ParseNumber(size)
	switch {
	case !ok:
		return "", 0, fmt.Errorf("%q, want [POOLS=]SIZE, such as 500GiB, s3=10TB or declared", text)
	case limit == 0:
		return "", 0, fmt.Errorf("%q, want a size above 0; omit the setting for no limit", text)
	case (isInteger || isNumber) && limit < minPlainL2Limit:
		return "", 0, fmt.Errorf("%q, which is only %d bytes: add a unit, such as %dGiB", text, limit, limit)
	}
	return selector, limit, nil
}
