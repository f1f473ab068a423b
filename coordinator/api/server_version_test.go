package api

import (
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/internal/lmcache/supported"
)

func TestCheckVersion(t *testing.T) {
	for version, want := range map[string]string{
		"": "", "0.5.7": "", "0.5.7.post1": "", "0.5.7+cu129": "",
		"0.5.5": "CVE-2026-105192", "0.4.10": "CVE-2026-105192", "0.5.6.post2": "GHSA-qr43-hv93-6x7p",
		"0.5.7rc1": "untested", "0.5.8": "untested", "0.5.70": "untested", "1.0": "untested",
		"0.1.dev1+g1a2b": "untested", "0.6.1.dev104": "untested", "0.6.0rc1": "untested",
	} {
		got, found := checkVersion(version)
		if found != (want != "") || got.Urgent || !strings.Contains(got.Detail, want) {
			t.Errorf("%q: got %+v, want a notice with %q", version, got, want)
		}
	}
}

func TestCheckVersion_CallsNoSupportedReleaseUntested(t *testing.T) {
	for _, release := range supported.Releases() {
		for _, version := range []string{release.LMCache, release.LMCache + "+cu129"} {
			got, found := checkVersion(version)
			if found && (release.Recommended || !strings.Contains(got.Detail, "run code")) {
				t.Errorf("%q: got %+v, want no notice, except of an older release's vulnerability", version, got)
			}
		}
	}
}
