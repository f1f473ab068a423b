package httpapi

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/diagnose"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// diagnose returns the response of /diagnose. An empty instance selects all.
func (r *rig) diagnose(tokens []int64, instance string) Diagnosis {
	r.t.Helper()
	more := ""
	if instance != "" {
		more = fmt.Sprintf(`,"instance_id":%q`, instance)
	}
	w := r.post("/diagnose", lookupBody(tokens, more))
	var d Diagnosis
	mustDecode(r.t, w, 200, &d)
	return d
}

func codesOfReasons(d Diagnosis) []string {
	var codes []string
	for _, r := range d.Reasons {
		codes = append(codes, r.Code)
	}
	return codes
}

// miss returns a lookup's X-Kvctrl-Miss header, which is empty for a hit. It checks that the body has the same code, or
// unknown_instance if the instance is not registered.
func (r *rig) miss(tokens []int64, instance string) string {
	r.t.Helper()
	more := ""
	if instance != "" {
		more = fmt.Sprintf(`,"instance_id":%q`, instance)
	}
	w := r.post("/lookup", lookupBody(tokens, more))
	miss := w.Header().Get(rest.HeaderMiss)
	want := miss
	if miss != "" && instance != "" && !r.state.Registry().Registered(instance) {
		want = "unknown_instance"
	}
	var body struct{ Miss string }
	mustDecode(r.t, w, 200, &body)
	wantEqual(r.t, "miss code in the body", body.Miss, want)
	return miss
}

func TestDiagnose_Response(t *testing.T) {
	r := newRig(t)
	prompt := counting(0, 600)
	keys := chain(t, "builtin@0", prompt)
	r.register("a", 0)
	r.admit("a", 0, "LocalCPUBackend", keys[0])
	r.admit("a", 0, "LocalDiskBackend", keys...)
	r.register("b", 0)
	r.admit("b", 0, "LocalCPUBackend", keys[0])
	want(t, r.post("/diagnose", lookupBody(prompt, "")), 200, `{"tokens":600,"profiles":[`+
		`{"profile":"builtin@0","chunk_size":256,"full_chunks":2,"hit_chunks":3,"tried":true,"in_use":true,`+
		`"instances":[`+
		`{"instance_id":"a","location":"LocalDiskBackend","tokens":600,"suspect":false,"lossy":false},`+
		`{"instance_id":"b","location":"LocalCPUBackend","tokens":256,"suspect":false,"lossy":false}]}],`+
		`"holders":[{"instance_id":"a","worker_id":0,"location":"LocalDiskBackend","profile":"builtin@0",`+
		`"chunk_size":256,"chunks":3,"prefix_chunks":3,"first_chunk":0},`+
		`{"instance_id":"a","worker_id":0,"location":"LocalCPUBackend","profile":"builtin@0","chunk_size":256,`+
		`"chunks":1,"prefix_chunks":1,"first_chunk":0},`+
		`{"instance_id":"b","worker_id":0,"location":"LocalCPUBackend","profile":"builtin@0","chunk_size":256,`+
		`"chunks":1,"prefix_chunks":1,"first_chunk":0}],`+
		`"reasons":[{"code":"hit","detail":"instance \"a\" holds the first 600 of 600 tokens in LocalDiskBackend, `+
		`found by builtin@0 with chunks of 256","advice":"No action needed: a lookup finds the prompt."}]}`)

	d := r.diagnose(prompt, "b")
	if len(d.Profiles) != 1 || len(d.Profiles[0].Instances) != 1 || d.Profiles[0].HitChunks != 1 {
		t.Errorf("got profiles %+v for instance b, want one profile with one instance and one chunk", d.Profiles)
	}
	wantEqual(t, "reasons for instance b", strings.Join(codesOfReasons(d), " "), "prefix_only hit")
}

func TestDiagnose_DoesNotAffectProfileDetection(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto) })
	prompt := counting(0, 256)
	r.register("a", 0)
	r.admit("a", 0, "L", chain(t, "builtin@seed=123", prompt)...)
	for range 2 {
		if d := r.diagnose(prompt, ""); !slices.Equal(codesOfReasons(d), []string{"hit"}) || d.Profiles[0].InUse {
			t.Fatalf("got %+v, want a hit under a profile that is not in use", d)
		}
	}
	r.post("/lookup", lookupBody(prompt, ""))
	d := r.diagnose(prompt, "")
	if !d.Profiles[0].InUse || d.Profiles[0].Profile != "builtin@seed=123" || !d.Profiles[0].Tried {
		t.Errorf("got profile %+v after a lookup, want builtin@seed=123 in use", d.Profiles[0])
	}
}

// TestDiagnose_TokensBeyond64Bits tests token IDs that only Python's builtin hash accepts.
func TestDiagnose_TokensBeyond64Bits(t *testing.T) {
	r := newRig(t, func(o *Options) { o.Finder = finder(t, promptkeys.Auto) })
	r.register("a", 0)
	r.admit("a", 0, "L", 7)
	w := r.post("/diagnose", `{"tokens":[`+strings.Repeat("1180591620717411303424,", 255)+`1]}`)
	var d Diagnosis
	mustDecode(t, w, 200, &d)
	wantEqual(t, "holders", len(d.Holders), 0)
	wantEqual(t, "first reason", d.Reasons[0].Code, "unknown_profile")
}

func TestDiagnose_BadBodies(t *testing.T) {
	r := newRig(t)
	for _, body := range []string{`{}`, `{"tokens":"x"}`, `{"tokens":[1],"instance_id":7}`, `[]`, `{`} {
		t.Run(body, func(t *testing.T) { wantResponse(t, r.post("/diagnose", body), 422) })
	}
	wantResponse(t, r.post("/diagnose", `{"tokens":[],"instance_id":null}`), 200)
}

func TestDiagnose_LimitsScannedChunks(t *testing.T) {
	const maxFollowed = 4096 // equals maxChunksScanned in promptkeys
	f, err := promptkeys.New(promptkeys.Options{Profile: "builtin@0", ChunkSizes: []int{1}})
	testutil.Must(t, err)
	r := newRig(t, func(o *Options) { o.Finder = f })
	prompt := counting(0, maxFollowed+10)
	p, err := lmcache.ParseProfile("builtin@0")
	testutil.Must(t, err)
	r.register("a", 0)
	r.admit("a", 0, "L", p.Chain(prompt, 1, true)...)
	d := r.diagnose(prompt, "")
	wantEqual(t, "chunks in the holder's prefix", d.Holders[0].Prefix, maxFollowed)
	wantEqual(t, "chunks hit", d.Profiles[0].HitChunks, len(prompt))
}

// BenchmarkDiagnose measures the diagnosis of a miss in a fleet of a hundred instances at
// which nothing has been found.
func BenchmarkDiagnose(b *testing.B) {
	r := newRig(b, func(o *Options) { o.Finder = finder(b, promptkeys.Auto) })
	for i := range 100 {
		r.register(fmt.Sprint("i", i), 0)
		r.admit(fmt.Sprint("i", i), 0, "L", chain(b, "builtin@int=99", counting(1000*i, 25_600))...)
	}
	p := promptkeys.Prompt{Tokens: counting(100_000, 2048)}
	for b.Loop() {
		d := diagnose.Explain(r.s.opts.Finder, r.state.Registry(), r.s.opts.Reports, p, 0, time.UnixMicro(registeredAt))
		if d.Reasons[0].Code != "unknown_profile" {
			b.Fatalf("got reasons %+v, want unknown_profile first", d.Reasons)
		}
	}
}

// TestDiagnose_LimitsConcurrency tests that a diagnosis is rejected while all slots are taken, and that each diagnosis
// releases its slot.
func TestDiagnose_LimitsConcurrency(t *testing.T) {
	r := newRig(t)
	for range maxDiagnoses {
		r.s.diagnosing <- struct{}{}
	}
	w := r.post("/diagnose", `{"tokens":[1]}`)
	wantResponse(t, w, 503, `"code":"busy"`)
	wantHeader(t, w, "Retry-After", "1")
	for range maxDiagnoses {
		<-r.s.diagnosing
	}
	for range maxDiagnoses + 1 {
		wantResponse(t, r.post("/diagnose", `{"tokens":[1]}`), 200)
	}
}
