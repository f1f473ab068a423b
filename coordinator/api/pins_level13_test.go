package api

import (
	"slices"
	"strings"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/registry"
)

// At level 13, a release either has its whole effect, or is refused until the level rises.
func TestKeys_AtLevel13(t *testing.T) {
	f := &variantFleet{replicas: &replicas{t: t}}
	chat, other := sequence(12), append(sequence(4), 9, 9, 9, 9)
	named := f.chunksOf(chat)
	prompt, keys, listed := promptBody(chat, ""), keysBody(named, ""), listedKeysBody(named, suffixOf(1))
	head, tail := keysBody(named[:1], ""), keysBody(named[1:], "")
	second, lease := promptBody(other, ""), promptBody(chat, `,"ttl_seconds":6000`)
	ofBoth := keysBody(slices.Concat(named, f.chunksOf(other)), "")
	var plain chunks.Tags
	parts := variantKeysBody(t, named, []chunks.Tags{plain.WithSuffix(suffixOf(1)), plain.WithSuffix(suffixOf(2))})
	for name, c := range map[string]struct {
		pins      []string
		release   string
		isRefused bool
		left      []string // the releases that remove the remaining pins
	}{
		"keys by keys":                 {pins: []string{parts}, release: parts},
		"some keys by keys":            {[]string{keys}, tail, false, []string{head}},
		"keys beside another prompt":   {[]string{keys, second}, keys, false, []string{second}},
		"a prompt by keys":             {[]string{prompt, second}, keys, false, []string{second}},
		"a prompt by two suffixes":     {[]string{prompt, prompt}, parts, false, []string{prompt}},
		"keys by their prompt":         {pins: []string{listed}, release: prompt},
		"keys without a world size":    {pins: []string{keys}, release: anyWorldBody(chat)},
		"a lease before keys":          {[]string{parts, lease}, prompt, false, []string{parts}},
		"a part of a prompt by keys":   {[]string{prompt}, tail, true, []string{head}},
		"two prompts by keys":          {[]string{prompt, second}, ofBoth, true, []string{head}},
		"two suffixes by their prompt": {[]string{parts}, prompt, true, nil},
	} {
		t.Run(name, func(t *testing.T) {
			withCluster(t, replicas{formatLevel: registry.Level13}, 1, func(t *testing.T, cluster *replicas) {
				r := cluster.all[0]
				mustSend(t, r, "PUT", "/config/chunk-size", `{"chunk_size":4}`)
				for _, body := range c.pins {
					mustSend(t, r, "POST", "/cache/pins", body)
				}
				before := r.send(t, "GET", "/cache/pins", "").Body.String()
				got := r.send(t, "DELETE", strictRelease, c.release)
				if c.isRefused {
					if got.Code != 503 || !strings.Contains(got.Body.String(), "needs format level 14") {
						t.Errorf("got %d %s, want 503 with the cause", got.Code, got.Body)
					}
					want(t, r.send(t, "GET", "/cache/pins", ""), 200, before)
					cluster.formatLevel = 0
					cluster.restart()
					got = r.send(t, "DELETE", strictRelease, c.release)
				}
				want(t, got, 200, "")
				for _, body := range c.left {
					mustSend(t, r, "DELETE", strictRelease, body)
				}
				wantNoPins(t, r)
			})
		})
	}
}
