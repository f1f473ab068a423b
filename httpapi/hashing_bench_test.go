package httpapi

import (
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/prompt/promptkeys"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkAutoMiss compares the median time of a miss with profile detection and with a fixed profile. It alternates
// between the two, so that other load on the machine affects both equally. With the default options and at least 1,000
// iterations, it fails if detection more than doubles the time.
func BenchmarkAutoMiss(b *testing.B) {
	const tokens = 2048
	inUse := []string{"builtin@0", "builtin@seed=0", "sha256_cbor@seed=0", "xxhash@seed=0"}
	for _, tt := range []struct {
		name  string
		o     promptkeys.Options
		inUse []string
	}{
		{"default", promptkeys.Options{}, nil},
		{"1-in-use", promptkeys.Options{}, inUse[:1]},
		{"4-in-use", promptkeys.Options{}, inUse},
		{"1-seed", promptkeys.Options{Seeds: []string{"4711"}}, nil},
		{"2-seeds", promptkeys.Options{Seeds: []string{"4711", "4712"}}, nil},
		{"sizes-256,512", promptkeys.Options{ChunkSizes: []int{256, 512}}, nil},
		{"sizes-256,64", promptkeys.Options{ChunkSizes: []int{256, 64}}, nil},
		{"sizes-256,16", promptkeys.Options{ChunkSizes: []int{256, 16}}, nil},
	} {
		b.Run(tt.name, func(b *testing.B) {
			auto, err := promptkeys.New(tt.o)
			testutil.Must(b, err)
			// prepare starts a server, and returns a function that times one miss on it.
			prepare := func(r *rig) func() time.Duration {
				r.register("i", 0)
				for i, profile := range tt.inUse {
					held := counting(10_000*i, 512)
					r.admit("i", 0, "LocalCPUBackend", chain(b, profile, held)...)
					r.post("/lookup", lookupBody(held, ""))
				}
				base, _ := r.serve()
				client := newClient(b)
				body := lookupBody(counting(100_000, tokens), "")
				if got := layout(b, r.post("/lookup", body)); got != "{}" {
					b.Fatalf("got layout %s, want a miss", got)
				}
				return func() time.Duration {
					start := time.Now()
					resp, err := client.Post(base+"/lookup", "application/json", strings.NewReader(body))
					testutil.Must(b, err)
					if _, err := io.Copy(io.Discard, resp.Body); err != nil || resp.StatusCode != http.StatusOK {
						b.Fatalf("got status %d and error %v, want 200", resp.StatusCode, err)
					}
					resp.Body.Close()
					return time.Since(start)
				}
			}
			timeFixed, timeAuto := prepare(newRig(b)), prepare(newRig(b, func(o *Options) { o.Finder = auto }))
			var fixedTimes, autoTimes []time.Duration
			for b.Loop() {
				fixedTimes = append(fixedTimes, timeFixed())
				autoTimes = append(autoTimes, timeAuto())
			}
			median := func(list []time.Duration) float64 {
				slices.Sort(list)
				return float64(list[len(list)/2].Nanoseconds())
			}
			fixedNs, autoNs := median(fixedTimes), median(autoTimes)
			b.ReportMetric(fixedNs, "fixed-ns")
			b.ReportMetric(autoNs, "auto-ns")
			b.ReportMetric(autoNs/fixedNs, "auto/fixed")
			b.ReportMetric(0, "ns/op") // Hide the sum of both, which is meaningless.
			if tt.name == "default" && len(fixedTimes) >= 1000 && autoNs > 2*fixedNs {
				b.Errorf("got %.0f ns with detection, want at most twice the %.0f ns without it", autoNs, fixedNs)
			}
			wantEqual(b, "detected profiles", len(auto.Stats(newState().Registry()).Profiles), len(tt.inUse))
		})
	}
}
