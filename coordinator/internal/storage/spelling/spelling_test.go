package spelling

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
)

func TestCleaned(t *testing.T) {
	for model, want := range map[string]string{
		// As MinIO RELEASE.2025-01-20 lists them.
		"org/llama":          "org/llama",
		"/models/llama":      "models/llama",
		"//models/llama":     "models/llama",
		"/models//llama":     "models/llama",
		"/models/llama/":     "models/llama/",
		"/models/llama//":    "models/llama/",
		"/my models/llama 3": "my models/llama 3",
		"a%20b":              "a%20b",
		".":                  ".",
		// MinIO refuses these.
		"./llama":       "llama",
		"../llama":      "llama",
		"models//llama": "models/llama",
	} {
		if got := Cleaned(model); got != want {
			t.Errorf("%q: got %q, want %q", model, got, want)
		}
	}
}

func TestResolver(t *testing.T) {
	type names = []string
	for name, tc := range map[string]struct{ fleet, indexed, listed, want names }{
		"a path":                  {names{"/a", "b"}, nil, names{"a", "b", "c"}, names{"/a", "b", "c"}},
		"a misnamed index entry":  {names{"/a"}, names{"a"}, names{"a"}, names{"/a"}},
		"a trailing slash":        {names{"/a/"}, nil, names{"a/", "a"}, names{"/a/", "a"}},
		"a store that keeps them": {names{"/a"}, nil, names{"/a", "a"}, names{"/a", "a"}},
		"both, none indexed":      {names{"/a", "a"}, nil, names{"a"}, names{"a"}},
		"both, the path indexed":  {names{"/a", "a"}, names{"/a"}, names{"a"}, names{"/a"}},
		"both indexed":            {names{"/a", "a"}, names{"/a", "a"}, names{"a"}, names{"a"}},
		"two paths":               {names{"//a", "/a"}, nil, names{"a"}, names{"a"}},
		"two paths, one indexed":  {names{"//a", "/a"}, names{"/a"}, names{"a"}, names{"/a"}},
	} {
		r := NewResolver(tc.fleet, func(key chunks.Key) bool { return slices.Contains(tc.indexed, key.Model) })
		var got names
		for _, model := range tc.listed {
			got = append(got, r.Resolve(chunks.Key{Model: model}).Model)
		}
		if !slices.Equal(got, tc.want) {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}
