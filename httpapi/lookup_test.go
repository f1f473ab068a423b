package httpapi

import (
	"encoding/json"
	"fmt"
	"math/big"
	"net/http/httptest"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
	"github.com/kvctrl/kvctrl/registry"
)

func lookupBody(tokens []int64, more string) string {
	b, err := json.Marshal(tokens)
	if err != nil {
		panic(err)
	}
	return `{"tokens":` + string(b) + more + `}`
}

// layout returns the raw layout_info of a successful lookup.
func layout(t testing.TB, w *httptest.ResponseRecorder) string {
	t.Helper()
	var a struct {
		Layout json.RawMessage `json:"layout_info"`
	}
	mustDecode(t, w, 200, &a)
	return string(a.Layout)
}

func TestLookup_ReturnsLongestPrefixFirst(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 600)
	keys := chain(t, "builtin@0", prompt)
	for i, held := range []int{1, 3, 2} {
		r.register(fmt.Sprintf("i%d", i), 0)
		r.admit(fmt.Sprintf("i%d", i), 0, "LocalCPUBackend", keys[:held]...)
	}
	for _, tt := range []struct {
		name        string
		tokens      []int64
		extraFields string
		want        string
	}{
		{"partial last chunk", prompt, "",
			`{"i1":["LocalCPUBackend",600],"i2":["LocalCPUBackend",512],"i0":["LocalCPUBackend",256]}`},
		{"two chunks", prompt[:512], "",
			`{"i1":["LocalCPUBackend",512],"i2":["LocalCPUBackend",512],"i0":["LocalCPUBackend",256]}`},
		{"uncached tail", prompt[:300], "",
			`{"i0":["LocalCPUBackend",256],"i1":["LocalCPUBackend",256],"i2":["LocalCPUBackend",256]}`},
		{"miss", prompt[1:], "", `{}`},
		{"empty prompt", []int64{}, "", `{}`},
		{"one instance", prompt, `,"instance_id":"i2"`, `{"i2":["LocalCPUBackend",512]}`},
		{"miss on one instance", prompt[1:], `,"instance_id":"i2"`, `{}`},
		{"unknown instance is ignored", prompt[:256], `,"instance_id":"nobody"`,
			`{"i0":["LocalCPUBackend",256],"i1":["LocalCPUBackend",256],"i2":["LocalCPUBackend",256]}`},
		{"numeric instance is ignored", prompt[:256], `,"instance_id":5`,
			`{"i0":["LocalCPUBackend",256],"i1":["LocalCPUBackend",256],"i2":["LocalCPUBackend",256]}`},
		{"null instance is ignored", prompt[:256], `,"instance_id":null`,
			`{"i0":["LocalCPUBackend",256],"i1":["LocalCPUBackend",256],"i2":["LocalCPUBackend",256]}`},
	} {
		t.Run(tt.name, func(t *testing.T) {
			wantEqual(t, "layout", layout(t, r.post("/lookup", lookupBody(tt.tokens, tt.extraFields))), tt.want)
		})
	}
}

func TestLookup_NamesAreUTF8(t *testing.T) {
	r := newRig(t)
	r.register("инстанс \"é\"<&>\u2028", 0)
	r.admit("инстанс \"é\"<&>\u2028", 0, "a\nb", chain(t, "builtin@0", []int64{7})...)
	got, want := layout(t, r.post("/lookup", `{"tokens":[7]}`)), "{\"инстанс \\\"é\\\"<&>\u2028\":[\"a\\u000ab\",1]}"
	wantEqual(t, "layout", got, want)
}

// TestLookup_TokensBeyond64Bits tests that only the builtin profile finds such tokens. Python's hash reduces an integer
// modulo a prime, while the other algorithms got no such rule.
func TestLookup_TokensBeyond64Bits(t *testing.T) {
	for _, tt := range []struct{ profile, want string }{
		{"builtin@0", `{"i":["L",2]}`}, {"sha256_cbor@seed=0", `{}`}, {promptkeys.Auto, `{"i":["L",2]}`},
	} {
		t.Run(tt.profile, func(t *testing.T) {
			r := newRig(t, func(o *Options) { o.Finder = finder(t, tt.profile) })
			n, _ := new(big.Int).SetString("1180591620717411303424", 10) // 2^70
			reduced := []int64{rest.Reduce(n), -5}
			r.register("i", 0)
			r.admit("i", 0, "L", chain(t, "builtin@0", reduced)...)
			if tt.profile == "sha256_cbor@seed=0" {
				r.admit("i", 0, "L", chain(t, tt.profile, reduced)...)
			}
			got := layout(t, r.post("/lookup", `{"tokens":[1180591620717411303424,-9223372036854775809]}`))
			wantEqual(t, "layout", got, tt.want)
		})
	}
}

func TestLookup_AutoFindsTheProfiles(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto, "4711") })
	prompt, other := counting(0, 600), counting(50_000, 512)
	const fleet, second = "sha256_cbor@seed=4711", "builtin@seed=123"
	r.register("i", 0)
	r.admit("i", 0, "L", chain(t, fleet, prompt)...)
	r.register("j", 0)
	r.admit("j", 0, "L", chain(t, second, other)...)
	r.admit("j", 0, "L", chain(t, second, prompt)[0])

	wantLookup := func(want string, tokens []int64, inUse ...string) {
		t.Helper()
		wantEqual(t, "layout", layout(t, r.post("/lookup", lookupBody(tokens, ""))), want)
		var got []string
		for _, p := range r.s.opts.Finder.Stats(r.state.Registry()).Profiles {
			if p.InUse {
				got = append(got, p.Name)
			}
		}
		slices.Sort(got)
		if !slices.Equal(got, inUse) {
			t.Errorf("profiles in use: got %q, want %q", got, inUse)
		}
	}
	wantLookup("{}", prompt[:255]) // shorter than a chunk
	wantLookup(`{"j":["L",512]}`, other, second)
	wantLookup(`{}`, counting(7, 300), second) // a miss under every profile changes nothing
	r.admit("j", 0, "L", chain(t, second, counting(9000, 256))...)
	wantLookup(`{"j":["L",256]}`, counting(9000, 256), second)
	r.state.Registry().Deregister(registry.WorkerRef{Instance: "j"}, 1_700_000_000_250_001)
	wantLookup(`{"i":["L",600]}`, prompt, second, fleet)
	r.register("j", 0)
	r.admit("j", 0, "L", chain(t, second, prompt)[:2]...)
	wantLookup(`{"i":["L",600],"j":["L",512]}`, prompt, second, fleet) // two profiles in one lookup
	wantMetrics(t, r,
		`kvctrl_hash_profile_in_use{chunk_size="256",profile="builtin@seed=123"} 1`,
		`kvctrl_hash_profile_hits_total{chunk_size="256",profile="builtin@seed=123"} 3`,
		`kvctrl_hash_profile_instances{chunk_size="256",profile="sha256_cbor@seed=4711"} 1`,
		`kvctrl_hash_profiles_found_total 2`,
		`kvctrl_hash_probes_total{outcome="hit"} 2`, `kvctrl_hash_probes_total{outcome="miss"} 2`,
	)
}

func TestStatus_ListsDetectedProfiles(t *testing.T) {
	r := newRig(t, func(o *Options) {
		f, err := promptkeys.New(promptkeys.Options{ChunkSizes: []int{256, 64}, Now: func() time.Time {
			return time.UnixMicro(1_700_000_000_000_000)
		}})
		testutil.Must(t, err)
		o.Finder = f
	})
	status := func() string {
		t.Helper()
		var st struct{ Hash json.RawMessage }
		testutil.Must(t, json.Unmarshal(r.get("/admin/status").Body.Bytes(), &st))
		return string(st.Hash)
	}
	const head = `{"mode":"auto","chunk_size":256,"chunk_sizes":[256,64],"candidates":122,"profiles":[`
	wantEqual(t, "status before any lookup", status(), head+`]}`)
	for _, instance := range []string{"b", "a"} {
		r.register(instance, 0)
		r.admit(instance, 0, "L", chain(t, "sha256@seed=0", counting(0, 512))...)
	}
	r.post("/lookup", lookupBody(counting(0, 512), ""))
	got, want := status(), head+`{"name":"sha256@seed=0","chunk_size":256,"in_use":true,"hits":1,`+
		`"last_hit_us":1700000000000000,"instances":["a","b"],"instance_count":2}]}`
	wantEqual(t, "status after a hit", got, want)
}

// TestLookup_DetectsProfileOfRequestedInstance tests that a hit on another instance does not end the detection.
func TestLookup_DetectsProfileOfRequestedInstance(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto) })
	prompt := counting(0, 256)
	r.register("a", 0)
	r.admit("a", 0, "L", chain(t, "builtin@seed=0", prompt)...)
	r.register("b", 0)
	r.admit("b", 0, "L", chain(t, "builtin@seed=123", prompt)...)
	wantEqual(t, "layout", layout(t, r.post("/lookup", lookupBody(prompt, `,"instance_id":"b"`))), `{"b":["L",256]}`)
}

func TestLookup_FixedProfileNeverGuesses(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 256)
	r.register("i", 0)
	r.admit("i", 0, "L", chain(t, "builtin@seed=0", prompt)...)
	wantEqual(t, "layout", layout(t, r.post("/lookup", lookupBody(prompt, ""))), "{}")
}

func TestLookup_CountsHits(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 512)
	r.register("i", 0)
	r.admit("i", 0, "L", chain(t, "builtin@0", prompt)...)
	r.post("/lookup", lookupBody(prompt, ""))
	r.post("/lookup", lookupBody(counting(9, 512), ""))
	wantMetrics(t, r,
		`kvctrl_lookup_hit_chunks_bucket{le="0"} 1`, `kvctrl_lookup_hit_chunks_bucket{le="1"} 1`,
		`kvctrl_lookup_hit_chunks_bucket{le="2"} 2`,
		`kvctrl_http_lookup_tokens_total{route="/lookup"} 1024`,
		`kvctrl_http_lookup_found_tokens_total{route="/lookup"} 512`,
		`kvctrl_lookup_seconds_count 2`, `kvctrl_http_requests_total{method="POST",route="/lookup",status="200"} 2`,
	)
}

func TestLookup_UsesNewRegistryAfterRestore(t *testing.T) {
	r := newRig(t)
	r.register("i", 0)
	r.admit("i", 0, "L", chain(t, "builtin@0", []int64{7})...)
	wantEqual(t, "layout before the restore", layout(t, r.post("/lookup", `{"tokens":[7]}`)), `{"i":["L",1]}`)
	r.state.reg.Store(registry.New(registry.Options{Shards: 4}))
	wantEqual(t, "layout after the restore", layout(t, r.post("/lookup", `{"tokens":[7]}`)), `{}`)
}
