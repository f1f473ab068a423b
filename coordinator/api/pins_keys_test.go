package api

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/wire"
)

const strictRelease = "/cache/pins?must_be_pinned=true"

// anyWorldBody is promptBody without a world size.
func anyWorldBody(prompt []uint32) string {
	return `{"model_name":"m","token_ids":` + tokensJSON(prompt) + `}`
}

// wantNoPins fails the test if a replica lists any pin.
func wantNoPins(t *testing.T, r *testReplica) {
	t.Helper()
	if _, left := r.dir.PinObjects("", "", 0, 10); len(left) > 0 {
		t.Fatalf("got the pins %+v, want none", left)
	}
}

// Whichever replicas they reach, concurrent releases take as many counts as they would in sequence.
func TestKeys_ConcurrentReleases(t *testing.T) {
	withCluster(t, replicas{}, 3, func(t *testing.T, c *replicas) {
		mustSend(t, c.all[0], "POST", "/instances", `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`)
		prompt := sequence(32)
		named := (&variantFleet{replicas: c}).chunksOf(prompt)
		mustSend(t, c.all[0], "POST", "/cache/pins", promptBody(prompt, ""))
		mustSend(t, c.all[0], "POST", "/cache/pins", listedKeysBody(named, suffixOf(1)))

		var releases sync.WaitGroup
		for i := 2; i < 2*len(named); i++ { // twice for each chunk but the first
			releases.Go(func() {
				body := listedKeysBody(named[i/2:i/2+1], suffixOf(1))
				if got := c.all[i%3].send(t, "DELETE", strictRelease, body); got.Code != 200 {
					t.Errorf("chunk %d: got %d %s, want 200", i/2, got.Code, got.Body)
				}
			})
		}
		releases.Wait()
		for _, r := range c.all {
			want(t, r.send(t, "DELETE", strictRelease, keysBody(named[1:], "")), 404, "")
			mustSend(t, r, "DELETE", "/cache/pins", keysBody(named[1:], "")) // It waits for the replica.
			key := chunks.Key{Model: "m", Rank: chunks.KVRank(2, 1),
				Tags: chunks.Tags("").WithSuffix(suffixOf(1))}
			for i, hash := range named {
				key.Hash = hash
				if got, want := r.dir.Pinned(key), int64(2*max(1-i, 0)); got != want {
					t.Errorf("%s: got the count %d for chunk %d, want %d", r.id, got, i, want)
				}
			}
		}
	})
}

// Prompts share their beginning, so most pins that have a named chunk are not the one that is meant.
func TestKeys_ReleaseThePinOfTheirPrompt(t *testing.T) {
	prompts := [][]uint32{
		sequence(8), sequence(16), append(sequence(8), 9, 9, 9, 9), append(sequence(12), 7, 7, 7, 7, 8, 8, 8, 8),
	}
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		random := rand.New(rand.NewPCG(1, 1))
		for round := range 20 {
			var pinned [][]uint32
			counts := map[directory.PromptDigest]int64{}
			for range 2 + random.IntN(4) {
				prompt := prompts[random.IntN(len(prompts))]
				mustSend(t, r, "POST", "/cache/pins", promptBody(prompt, ""))
				pinned = append(pinned, prompt)
				counts[directory.DigestPrompt(prompt)]++
			}
			for _, i := range random.Perm(len(pinned)) {
				named := f.chunksOf(pinned[i])
				random.Shuffle(len(named), func(a, b int) { named[a], named[b] = named[b], named[a] })
				got := r.send(t, "DELETE", strictRelease, keysBody(named, ""))
				if got.Code != 200 || strings.Contains(got.Body.String(), "warnings") {
					t.Fatalf("round %d: got %d %s, want 200 without a warning", round, got.Code, got.Body)
				}
				counts[directory.DigestPrompt(pinned[i])]--
				for _, prompt := range prompts {
					digest := directory.DigestPrompt(prompt)
					id, _ := r.dir.FindReleaseTarget(directory.PinScope{Model: "m", World: 2}, digest)
					pin, _ := r.dir.PinByID(id)
					if pin.Count != counts[digest] || pin.Count > 0 && pin.Chunks != len(prompt)/4 {
						t.Fatalf("round %d: got %+v for %d, want a whole pin with the count %d", round, pin, prompt,
							counts[digest])
					}
				}
			}
			wantNoPins(t, r)
		}
	})
}

// Keys release what they would in LMCache, and none of the pins that only kvctrl has.
func TestKeys_SpareOtherPins(t *testing.T) {
	system, chat := sequence(8), sequence(16)
	for name, c := range map[string]struct {
		pin    string
		tags   chunks.Tags // of the keys
		rank   int64
		covers bool // The pin protects these keys, so the response must say that it stays.
	}{
		"a named pin":                 {promptBody(system, `,"pin_id":"p"`), "", chunks.KVRank(2, 1), true},
		"a lease":                     {promptBody(system, `,"ttl_seconds":600`), "", chunks.KVRank(2, 1), true},
		"no world size":               {anyWorldBody(system), "", chunks.KVRank(2, 1), true},
		"no world size in either":     {anyWorldBody(system), "", 0, true},
		"fewer tags":                  {promptBody(system, ""), revisionA, chunks.KVRank(2, 1), true},
		"more tags":                   {promptBody(system, `,"tags":{"revision":"a"}`), "", chunks.KVRank(2, 1), false},
		"another world size":          {promptBody(system, ""), "", chunks.KVRank(4, 1), false},
		"another tenant":              {promptBody(system, `,"cache_salt":"t"`), "", chunks.KVRank(2, 1), false},
		"no world size, and suffixes": {anyWorldBody(system), chunks.Tags("").WithSuffix(suffixOf(1)), 0, true},
	} {
		t.Run(name, func(t *testing.T) {
			withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
				mustSend(t, r, "POST", "/cache/pins", c.pin)
				_, before := r.dir.PinObjects("", "", 0, 10)
				body := func(hashes [][]byte) string {
					return strings.ReplaceAll(variantKeysBody(t, hashes, []chunks.Tags{c.tags}),
						fmt.Sprint(`"kv_rank":`, chunks.KVRank(2, 0)), fmt.Sprint(`"kv_rank":`, c.rank))
				}
				named := f.chunksOf(chat)
				mustSend(t, r, "POST", "/cache/pins", body(named))
				mustSend(t, r, "DELETE", strictRelease, body(named[:2]))
				for _, step := range []int{200, 404} { // The first one still finds the counts of the last two chunks.
					got := r.send(t, "DELETE", strictRelease, body(named))
					if got.Code != step || strings.Contains(got.Body.String(), whatKeysSpare) != c.covers {
						t.Errorf("got %d %s, want %d, and the reason: %t", got.Code, got.Body, step, c.covers)
					}
				}
				if _, after := r.dir.PinObjects("", "", 0, 10); !slices.Equal(after, before) {
					t.Errorf("got the pins %+v, want %+v", after, before)
				}
			})
		})
	}
}

// An engine on two servers stores each chunk with two suffixes, and the index lists both.
func TestKeys_SuffixesShareTheCountOfAPrompt(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(8))
		var plain chunks.Tags
		both := variantKeysBody(t, named, []chunks.Tags{plain.WithSuffix(suffixOf(1)), plain.WithSuffix(suffixOf(2))})
		for range 2 {
			mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(8), ""))
		}
		for _, want := range []int64{1, 0} {
			mustSend(t, r, "DELETE", strictRelease, both)
			if got := r.dir.Pinned(chunks.Key{Hash: named[1], Model: "m", Rank: chunks.KVRank(2, 0)}); got != want {
				t.Errorf("got the count %d, want %d", got, want)
			}
		}
	})
}

// variantKeysBody returns a request that names some chunks in each variant.
func variantKeysBody(t *testing.T, hashes [][]byte, variants []chunks.Tags) string {
	var keys []string
	for _, tags := range variants {
		encoded, err := tags.MarshalJSON()
		if err != nil {
			t.Fatal(err)
		}
		for _, hash := range hashes {
			keys = append(keys, fmt.Sprintf(`{"chunk_hash_hex":"%x","model_name":"m","kv_rank":%d,"tags":%s}`,
				hash, chunks.KVRank(2, 0), encoded))
		}
	}
	return `{"keys":[` + strings.Join(keys, ",") + `]}`
}

// The index lists keys with a suffix, which the pin of their prompt does not have.
func TestKeys_ListedKeysReleaseAPromptOneByOne(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(12))
		mustSend(t, r, "POST", "/cache/pins", promptBody(sequence(12), ""))
		for i := range slices.Backward(named) {
			mustSend(t, r, "DELETE", "/cache/pins", listedKeysBody(named[i:i+1], suffixOf(1)))
			if got, _ := r.dir.PinUsage(); got != 2*i {
				t.Fatalf("got %d pinned keys after the release of chunk %d, want %d", got, i, 2*i)
			}
		}
	})
}

func TestKeys_LargestRequestTakesOneEntry(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
		named := f.chunksOf(sequence(4 * wire.MaxNamedKeys))
		for _, step := range []struct {
			method string
			keys   int
		}{{"POST", 2 * len(named)}, {"DELETE", 0}} {
			before := r.state.Applied()
			mustSend(t, r, step.method, "/cache/pins", keysBody(named, ""))
			if got, _ := r.dir.PinUsage(); got != step.keys || r.state.Applied() != before+1 {
				t.Errorf("%s: got %d pinned keys after %d entries, want %d after one", step.method, got,
					r.state.Applied()-before, step.keys)
			}
		}
		want(t, r.send(t, "POST", "/cache/pins", keysBody(append(named, named[0]), "")), 422, "")
	})
}

func TestKeys_OfManyTenantsAreUploaded(t *testing.T) {
	withVariantFleet(t, func(t *testing.T, _ *variantFleet, r *testReplica) {
		keys := make([]string, 1000)
		for i := range keys {
			keys[i] = fmt.Sprintf(`{"chunk_hash_hex":"ab","model_name":"%0600d","kv_rank":%d,"cache_salt":"%d"}`,
				0, chunks.KVRank(1, 0), i)
		}
		body := `{"keys":[` + strings.Join(keys, ",") + `]}`
		mustSend(t, r, "POST", "/cache/pins", body)
		if got, _ := r.dir.PinUsage(); got != len(keys) {
			t.Errorf("got %d pinned keys, want %d", got, len(keys))
		}
		mustSend(t, r, "DELETE", strictRelease, body)
		wantNoPins(t, r)
	})
}

// listedKeysBody is keysBody with the plugin's suffix, as the index lists keys.
func listedKeysBody(hashes [][]byte, suffix string) string {
	return strings.ReplaceAll(keysBody(hashes, ""), `"m"`, `"m`+suffix+`"`)
}

func TestKeys_PromptReleasesListedKeys(t *testing.T) {
	for _, world := range []string{`"world_size":2,`, ""} {
		withVariantFleet(t, func(t *testing.T, f *variantFleet, r *testReplica) {
			prompt := sequence(12)
			named := f.chunksOf(prompt)
			body := func(tokens []uint32, more string) string {
				return `{"model_name":"m",` + world + `"token_ids":` + tokensJSON(tokens) + more + `}`
			}
			suffixes := []string{suffixOf(1), suffixOf(2)}
			step := func(method, body string, counts ...int64) {
				t.Helper()
				mustSend(t, r, method, strictRelease, body)
				for _, suffix := range suffixes {
					tags := chunks.Tags("").WithSuffix(suffix)
					for i, want := range counts {
						key := chunks.Key{Hash: named[i], Model: "m", Tags: tags, Rank: chunks.KVRank(2, 1)}
						if got := r.dir.Pinned(key); got != want {
							t.Fatalf("%s %s: got the count %d for chunk %d, want %d", method, body, got, i, want)
						}
					}
				}
			}
			for _, suffix := range slices.Concat(suffixes, suffixes) {
				mustSend(t, r, "POST", "/cache/pins", listedKeysBody(named, suffix))
			}
			for _, other := range []string{`,"cache_salt":"t"`, `,"tags":{"kv_dtype":"fp8"}`, `,"tags":{"lora":"5b"}`} {
				want(t, r.send(t, "DELETE", strictRelease, body(prompt, other)), 404, "")
			}
			for _, own := range []string{"", `,"pin_id":"p"`, `,"ttl_seconds":60`} { // These pins go first.
				mustSend(t, r, "POST", "/cache/pins", body(prompt, own))
				step("DELETE", body(prompt, ""), 2, 2, 2)
			}
			for range 2 {
				step("DELETE", body(prompt, `,"event_id":"once"`), 1, 1, 1)
			}
			mustSend(t, r, "POST", "/cache/pins", body(prompt[:4], ""))
			step("DELETE", body(prompt, ""), 1, 0, 0)
			step("DELETE", body(prompt[:4], ""), 0, 0, 0)
			want(t, r.send(t, "DELETE", strictRelease, body(prompt, "")), 404, "")
		})
	}
}
