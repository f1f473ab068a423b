package blend

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func threadTime(b *testing.B) time.Duration {
	var r unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_THREAD, &r); err != nil {
		b.Fatal(err)
	}
	return time.Duration(r.Utime.Nano() + r.Stime.Nano())
}

// BenchmarkFind searches prompts, of which every other chunk is stored somewhere, among a million
// chunks in two indexes.
func BenchmarkFind(b *testing.B) {
	const stored, size = 1_000_000, 256
	rnd := rand.New(rand.NewPCG(1, 1))
	random := func(n int) []uint32 {
		tokens := make([]uint32, n)
		for i := range tokens {
			tokens[i] = rnd.Uint32N(128_256)
		}
		return tokens
	}
	in := []*Index{{}, {}}
	texts := make([]*Chunk, stored)
	for i := range texts {
		texts[i] = chunkOf(fmt.Sprint(i), 0, random(size)...)
	}
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	began := threadTime(b)
	for i, c := range texts {
		in[i%2].Add(c)
	}
	b.Logf("%d ns of the processor to add a chunk", (threadTime(b)-began).Nanoseconds()/stored)
	for _, n := range []int{2048, 32768} {
		prompts := make([][]uint32, 64)
		for i := range prompts {
			p := random(n)
			for at := 100; at+size <= n; at += 2 * size {
				copy(p[at:], texts[rnd.IntN(stored)].Append(nil))
			}
			prompts[i] = p
		}
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			runtime.LockOSThread()
			defer runtime.UnlockOSThread()
			b.ReportAllocs()
			began := threadTime(b)
			f, into := &Finder{}, []Match(nil)
			for i := 0; b.Loop(); i++ {
				into = f.Find(in, prompts[i%len(prompts)], size, 1, acceptAll, into[:0])
				if len(into) < n/size/2-1 {
					b.Fatal(len(into), "matches")
				}
			}
			b.ReportMetric(float64(threadTime(b)-began)/1e3/float64(b.N), "cpu-us/op") // for machines that are busy
		})
	}
}
