// Package supported lists the versions of LMCache, vLLM and the engine plugin that kvctrl supports. Messages take them
// from here, and a test in tests/lint holds the manual, the plugin and the tests with real engines to the same list.
package supported

import (
	"slices"
	"strings"
)

const (
	// OldestProtocol is the oldest release of LMCache whose workers can register.
	OldestProtocol = "0.3.3"
	// Plugin is the oldest version of the engine plugin that is not outdated, and so the oldest that advice may name.
	Plugin = "0.17"
)

// Release is a supported release of LMCache.
type Release struct {
	LMCache     string
	VLLM        []string // the releases that it is tested with. The first supports both modes.
	Recommended bool
}

// Releases returns the supported releases, oldest first.
func Releases() []Release {
	return []Release{
		{LMCache: "0.5.6", VLLM: []string{"0.32.0"}},
		{LMCache: "0.5.7.post1", VLLM: []string{"0.33.0", "0.36.0"}, Recommended: true},
		{LMCache: "0.6.0", VLLM: []string{"0.33.0"}},
	}
}

// Recommended returns the release that the guides install.
func Recommended() Release {
	all := Releases()
	return all[slices.IndexFunc(all, func(r Release) bool { return r.Recommended })]
}

// Newest returns the newest supported release.
func Newest() Release { return Releases()[len(Releases())-1] }

// List returns the supported versions of LMCache for a sentence, as in "1.0, 1.1 and 2.0".
func List() string {
	var versions []string
	for _, release := range Releases() {
		versions = append(versions, release.LMCache)
	}
	return strings.Join(versions[:len(versions)-1], ", ") + " and " + Newest().LMCache
}

// IsServer reports whether an MP server with this version of LMCache is supported. Unlike the plugin, which patches
// LMCache's code, a replica makes no difference between the post-releases of a release.
func IsServer(version string) bool {
	return slices.ContainsFunc(Releases(), func(r Release) bool { return Base(r.LMCache) == Base(version) })
}

// Base returns a version without the suffixes of a post-release and of a build, such as .post1 and +cu129.
func Base(version string) string {
	version, _, _ = strings.Cut(version, "+")
	version, _, _ = strings.Cut(version, ".post")
	return version
}
