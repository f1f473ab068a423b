package spelling

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

func TestNormalize(t *testing.T) {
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
		// MinIO refuses these, and SeaweedFS accepts them.
		"./llama":       "llama",
		"models//llama": "models/llama",
		"a/../llama":    "llama",
	} {
		if got := Normalize(model); got != want {
			t.Errorf("%q: got %q, want %q", model, got, want)
		}
	}
}

func TestLeavesBucket(t *testing.T) {
	for model, want := range map[string]bool{
		"../llama": true, "a/../../llama": true, "/../llama": true, "../": true,
		"": false, "..": false, "./llama": false, "a/../llama": false, "..llama": false, "/models/llama": false,
	} {
		if got := LeavesBucket(model); got != want {
			t.Errorf("%q: got %t, want %t", model, got, want)
		}
	}
}

func TestResolver_RenamesOnlyAfterEvidence(t *testing.T) {
	r := NewResolver([]string{"/a"}, func(key chunks.Key) bool { return key.Model == "/a" && key.Rank == 1 })
	var got []string
	for rank := range int64(3) {
		got = append(got, r.Resolve(chunks.Key{Model: "a", Rank: rank}).Model)
	}
	if want := []string{"a", "/a", "/a"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestResolver_Guess(t *testing.T) {
	type names = []string
	for name, tc := range map[string]struct {
		fleet   names // the fleet's models
		indexed names // the models under which the pool has the key
		listed  names // the names in the listing, in order
		want    names // the model of each listed name
	}{
		"a path":                  {fleet: names{"/a", "b"}, listed: names{"a", "b", "c"}, want: names{"/a", "b", "c"}},
		"a misnamed index entry":  {fleet: names{"/a"}, indexed: names{"a"}, listed: names{"a"}, want: names{"/a"}},
		"a trailing slash":        {fleet: names{"/a/"}, listed: names{"a/", "a"}, want: names{"/a/", "a"}},
		"a store that keeps them": {fleet: names{"/a"}, listed: names{"/a", "a"}, want: names{"/a", "a"}},
		"a relative path":         {fleet: names{"./a"}, listed: names{"a"}, want: names{"./a"}},
		"a store that keeps it":   {fleet: names{"./a"}, listed: names{"./a", "a"}, want: names{"./a", "a"}},
		"both, none indexed":      {fleet: names{"/a", "a"}, listed: names{"a"}, want: names{"a"}},
		"both, the path indexed": {
			fleet: names{"/a", "a"}, indexed: names{"/a"}, listed: names{"a"}, want: names{"/a"},
		},
		"both indexed": {fleet: names{"/a", "a"}, indexed: names{"/a", "a"}, listed: names{"a"}, want: names{"a"}},
		"two paths":    {fleet: names{"//a", "/a"}, listed: names{"a"}, want: names{"a"}},
		"two paths, one indexed": {
			fleet: names{"//a", "/a"}, indexed: names{"/a"}, listed: names{"a"}, want: names{"/a"},
		},
	} {
		r := NewResolver(tc.fleet, func(key chunks.Key) bool { return slices.Contains(tc.indexed, key.Model) })
		var got names
		for _, model := range tc.listed {
			got = append(got, r.Guess(chunks.Key{Model: model}).Model)
		}
		if !slices.Equal(got, tc.want) {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

func TestStores_RecognizesAmazonS3(t *testing.T) {
	for endpoint, want := range map[string]bool{
		"kv.s3.amazonaws.com":                           true,
		"kv.s3.us-east-1.amazonaws.com:443":             true,
		"s3.dualstack.cn-north-1.amazonaws.com.cn":      true,
		"kv.s3express-use1-az4.us-east-1.amazonaws.com": true,
		"s3-minio-1.us-east-1.elb.amazonaws.com":        false,
		"s3-minio-1.elb.us-east-1.amazonaws.com":        false,
		"ec2-192-0-2-1.compute-1.amazonaws.com":         false,
		"kv.s3.amazonaws.com.example.org":               false,
		"kv.s3.example.org:9000":                        false,
	} {
		if got := new(Stores).find(storeID{endpoint: endpoint}, nil).preservesNames.Load(); got != want {
			t.Errorf("%s: got %t, want %t", endpoint, got, want)
		}
	}
}

func TestStores_RemembersAcrossListings(t *testing.T) {
	var stores Stores
	d := &directory.Directory{}
	pool := directory.Pool{Backend: "s3"}
	stores.Resolver(d, pool, "a").Resolve(chunks.Key{Model: "/x"})
	if stores.Resolver(d, pool, "b").MayStandFor("m", "/m") {
		t.Error("the next listing has forgotten that the store preserves names")
	}
	if !stores.Resolver(d, directory.Pool{Backend: "s3#2"}, "a").MayStandFor("m", "/m") {
		t.Error("the evidence was applied to another pool")
	}
}
