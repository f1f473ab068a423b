package settings

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestL2Policy_IsTheSameInEverySpelling(t *testing.T) {
	const want = "--l2-limit 500GiB --l2-limit s3=10TB --l2-limit valkey=declared --l2-max-idle 30d"
	file := func(limits string) []string {
		path := filepath.Join(t.TempDir(), "kvctrl.yaml")
		if err := os.WriteFile(path, []byte("l2-max-idle: 30d\nl2-limit: "+limits+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		return []string{"--config", path}
	}
	for _, c := range []struct{ environ, args []string }{
		{args: strings.Fields(want)},
		{args: []string{"--l2-limit=Valkey=Declared,S3 = 10 TB", "--l2-limit", "500 Gi", "--l2-max-idle", "720h"}},
		{environ: []string{"KVCTRL_L2_LIMIT=500GiB,s3=10TB,valkey=declared", "KVCTRL_L2_MAX_IDLE=30D"}},
		{args: file("[500GiB, s3=10TB, valkey=declared]")},
		{args: file("\n  - 536870912000\n  - s3=10 TB\n  - valkey=declared")},
	} {
		got, err := loadCoordinator(t, c.environ, c.args...)
		if policy := got.Coordinator.Eviction.Policy; err != nil || policy == nil || policy.String() != want {
			t.Errorf("%q: got %v and error %v, want %s", c, policy, err, want)
		}
	}
}

func TestL2Policy_RejectsValuesThatWouldDeleteByMistake(t *testing.T) {
	for args, want := range map[string]string{
		"--l2-limit 500":                        "add a unit, such as 500GiB",
		"--l2-limit fs=0":                       "want a size above 0",
		"--l2-limit 80%":                        "want [POOLS=]SIZE",
		"--l2-limit fs=":                        "want [POOLS=]SIZE",
		"--l2-limit 1,5TB":                      "add a unit",
		"--l2-limit /mnt/cache=1TB":             "want an adapter type, a pool or a pattern",
		"--l2-limit mp-1/=1TB":                  "want an adapter type, a pool or a pattern",
		"--l2-limit a/fs=1TB;b/fs=2TB":          "want an adapter type, a pool or a pattern",
		"--l2-limit 1TB,mp-1=2TB":               "or a pool such as mp-1/fs",
		"--l2-limit fs=1TB --l2-limit fs=2TB":   "another limit for the same pools",
		"--l2-limit 500GiB,fs-native=10TB":      `unknown adapter "fs-native"`,
		"--l2-limit 1GiB,redis=declared":        `unknown adapter "redis"`,
		"--l2-max-idle 1m":                      "2m to 365d",
		"--l2-max-idle 366d":                    "2m to 365d",
		"--l2-limit 1TB --eviction-check-int 0": "need eviction",
	} {
		_, err := loadCoordinator(t, nil, strings.Fields(args)...)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got error %v, want %q", args, err, want)
		}
	}
}

func TestL2Policy_SelectsPoolsByNameOrPattern(t *testing.T) {
	got, err := loadCoordinator(t, []string{"KVCTRL_L2_EVICT_UNSERVED=org/Old,llama-*,org/Old"},
		"--l2-limit", "1TiB, GPU-1/fs = 2 TiB, shared/s3#2=declared", "--l2-limit", "big-*=4TiB")
	const want = "--l2-limit 1TiB --l2-limit GPU-1/fs=2TiB --l2-limit big-*=4TiB --l2-limit shared/s3#2=declared " +
		"--l2-evict-unserved llama-* --l2-evict-unserved org/Old"
	if policy := got.Coordinator.Eviction.Policy; err != nil || policy == nil || policy.String() != want {
		t.Errorf("got %v and error %v, want %s", policy, err, want)
	}
}

func TestL2Policy_AcceptsUnknownAdaptersWhereATypoIsHarmless(t *testing.T) {
	for _, limits := range []string{"fs=1GiB,future=1TiB", "1TiB,future=1GiB"} {
		got, err := loadCoordinator(t, nil, "--l2-limit", limits)
		if err != nil || !strings.Contains(strings.Join(got.Warnings, "\n"), "future/fs") {
			t.Errorf("%s: got error %v and the warnings %q, want only a warning", limits, err, got.Warnings)
		}
	}
}

func TestL2MaxIdle_RejectsAmbiguousValuesFromEverySource(t *testing.T) {
	const noUnit, months = "has no unit", "months or minutes"
	// An empty message means that the value is valid.
	for value, want := range map[string]string{
		"7": noUnit, "180": noUnit, "180.0": noUnit, `"180"`: noUnit, "2_592_000": noUnit,
		"1M": months, "3M": months, "3 M": months, "'6M'": months, "2M15d": months,
		"3mo": "want a duration", "1y": "want a duration",
		"0": "", "0s": "", "3m": "", "12H": "", "180d": "",
	} {
		path := filepath.Join(t.TempDir(), "kvctrl.yaml")
		if err := os.WriteFile(path, []byte("l2-max-idle: "+value+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, c := range []struct{ environ, args []string }{
			{args: []string{"--l2-max-idle", value}},
			{environ: []string{"KVCTRL_L2_MAX_IDLE=" + value}},
			{args: []string{"--config", path}},
		} {
			_, err := loadCoordinator(t, c.environ, c.args...)
			if !matchesError(err, want) {
				t.Errorf("%s from %q: got error %v, want %q", value, c, err, want)
			}
		}
	}
}
