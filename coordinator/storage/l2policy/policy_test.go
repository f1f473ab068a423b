package l2policy

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"
)

const gib = 1 << 30

func policy(limits ...string) Policy {
	p := Policy{Limits: map[string]int64{}}
	for _, limit := range limits {
		i := strings.LastIndexByte(limit, '=')
		p.Limits[limit[:max(i, 0)]] = parseLimit(limit[i+1:])
	}
	return p
}

func pool(name string, usedGiB int64) Pool {
	adapter, _, _ := strings.Cut(name[strings.LastIndexByte(name, '/')+1:], "#")
	return Pool{ID: name, Name: name, Adapter: adapter, Bytes: usedGiB * gib}
}

func TestParse(t *testing.T) {
	for _, p := range []Policy{
		{},
		{MaxIdle: 7 * 24 * time.Hour},
		{MaxIdle: 150 * time.Second, Unserved: []string{"*"}},
		policy("500GiB", "s3=10TB", "valkey=declared", "a-*/fs=1234567", "shared/s3#2=3MB"),
	} {
		if got := Parse(p.String()); !reflect.DeepEqual(got, p) {
			t.Errorf("%s: got %+v", p, got)
		}
	}
	for _, text := range []string{"--l2-limit 1TiB --l2-floor 2TiB", "--l2-limit 80%", "--l2-limit", "<html>"} {
		if got := Parse(text); !reflect.DeepEqual(got, Policy{}) {
			t.Errorf("%s: got %s, want no limits", text, got)
		}
	}
}

func TestLimits_MostSpecificSelectorWins(t *testing.T) {
	p := policy("1GiB", "fs=2GiB", "gpu-*=3GiB", "gpu-small-*/fs=1MiB", "gpu-small-7/fs=5GiB", "*-a/fs=6GiB",
		"x-*/fs=7GiB", "shared/s3=8GiB", "valkey=declared")
	renamed, declared := pool("shared/s3#2", 0), pool("shared/valkey", 0)
	renamed.Name, declared.Capacity = "shared/s3", 10*gib
	for _, c := range []struct {
		pool Pool
		want int64
	}{
		{pool("mp-1/fs_native", 0), 1 * gib},
		{pool("mp-1/fs", 0), 2 * gib},
		{pool("gpu-1/fs", 0), 3 * gib},
		{pool("gpu-rack/1/fs", 0), 3 * gib},
		{pool("gpu-small-1/fs", 0), 1 << 20},
		{pool("gpu-small-7/fs", 0), 5 * gib},
		{pool("x-a/fs", 0), 7 * gib},
		{pool("shared/s3#2", 0), 1 * gib},
		{renamed, 8 * gib},
		{declared, 9 * gib},
		{pool("shared/valkey", 0), 0},
	} {
		if got := (Policies{p}).Limits([]Pool{c.pool})[0].Bytes; got != c.want {
			t.Errorf("%+v: got the limit %d, want %d", c.pool, got, c.want)
		}
	}
}

func TestLimits_MostLenientPolicyApplies(t *testing.T) {
	pools := []Pool{pool("a/fs", 0), pool("shared/s3", 0), pool("shared/valkey", 0)}
	one, other := policy("2GiB", "s3=5GiB"), policy("fs=3GiB", "s3=4GiB")
	one.MaxIdle, other.MaxIdle = time.Hour, 2*time.Hour
	one.Unserved, other.Unserved = []string{"*"}, []string{"org/*"}
	for _, all := range []Policies{{one, other}, {other, one}} {
		if got, want := all.Limits(pools), []Limit{{Bytes: 3 * gib}, {Bytes: 5 * gib}, {}}; !slices.Equal(got, want) {
			t.Errorf("got the limits %v, want %v", got, want)
		}
		if all.MaxIdle() != 2*time.Hour || append(all, Policy{}).MaxIdle() != 0 {
			t.Error("the shorter idle time applies")
		}
		if !all.Consents("org/m") || all.Consents("m") {
			t.Error("consent does not need every policy")
		}
	}
}

func TestLimits_UnusedSelectorHoldsBackALargeEviction(t *testing.T) {
	held := Limit{Bytes: 100 * gib, HeldBy: "fs", Withheld: 2 * gib}
	for name, c := range map[string]struct {
		policy Policy
		pools  []Pool
		want   Limit
	}{
		"wrong adapter":    {policy("2GiB", "fs=100GiB"), []Pool{pool("a/fs_native", 10)}, held},
		"limit is working": {policy("2GiB", "fs=100GiB"), []Pool{pool("a/fs_native", 3)}, Limit{Bytes: 2 * gib}},
		"selector is used": {
			policy("2GiB", "fs=100GiB"), []Pool{pool("a/fs_native", 10), pool("b/fs", 0)}, Limit{Bytes: 2 * gib},
		},
		"unused limit is lower": {policy("2GiB", "fs=1GiB"), []Pool{pool("a/s3", 10)}, Limit{Bytes: 2 * gib}},
		"pool is named":         {policy("a/s3=2GiB", "fs=9GiB"), []Pool{pool("a/s3", 10)}, Limit{Bytes: 2 * gib}},
		"server has a new ID": {
			policy("fs=2GiB", "old/fs=100GiB"), []Pool{pool("new/fs", 90)},
			Limit{Bytes: 100 * gib, HeldBy: "old/fs", Withheld: 2 * gib},
		},
	} {
		if got := (Policies{c.policy}).Limits(c.pools)[0]; got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}

func TestMatches(t *testing.T) {
	for pair, want := range map[[2]string]bool{
		{"*", ""}: true, {"a", "a"}: true, {"a", "ab"}: false, {"a*a", "a"}: false, {"a*a", "aa"}: true,
		{"*b*c", "abxbc"}: true, {"*b*c", "cb"}: false, {"a**", "a/b"}: true, {"[a]?*", "[a]?x"}: true,
	} {
		if got := matches(pair[0], pair[1]); got != want {
			t.Errorf("%q: got %v", pair, got)
		}
	}
}

func TestDescribe(t *testing.T) {
	p := policy("500GiB", "s3=declared", "big-*=2TB", "mp-1/fs=123456")
	p.MaxIdle = time.Hour
	want := []string{
		"the pool mp-1/fs is limited to 123456 bytes",
		"each pool that matches big-* is limited to 2TB",
		"each s3 pool is limited to 90% of its declared capacity",
		"each other pool is limited to 500GiB",
		"chunks expire after 1h without use",
	}
	if got := Describe(p); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
