package relay

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strconv"
	"testing"
)

// BenchmarkSpool queues and reads back batches of 100 chunks with their token IDs. It is for profiling;
// BenchmarkAgentCPU in tests/e2e measures the whole agent.
func BenchmarkSpool(b *testing.B) {
	var body []byte
	for range 100 {
		body = fmt.Appendf(body, `{"key":{"chunk_hash_hex":"%016x%016x%016x%016x","model_name":"m"},"token_ids":[`,
			rand.Uint64(), rand.Uint64(), rand.Uint64(), rand.Uint64())
		for range 256 {
			body = append(strconv.AppendInt(body, rand.Int64N(128_256), 10), ',')
		}
		body = append(body[:len(body)-1], "]},"...)
	}
	for _, backlog := range []int{1, 10} {
		b.Run(fmt.Sprint("backlog=", backlog), func(b *testing.B) {
			s, err := openSpool(b.TempDir(), DefaultMaxBytes)
			if err != nil {
				b.Fatal(err)
			}
			b.ReportAllocs()
			b.SetBytes(int64(backlog * len(body)))
			for b.Loop() {
				for range backlog {
					if _, err := s.append(bytes.NewReader(body), int64(len(body)), ""); err != nil {
						b.Fatal(err)
					}
				}
				for entry, ok := s.oldest(); ok; entry, ok = s.oldest() {
					queued, err := s.open(entry)
					if err == nil {
						_, err = io.Copy(io.Discard, queued)
						err = errors.Join(err, queued.Close(), s.remove(entry))
					}
					if err != nil {
						b.Fatal(err)
					}
				}
			}
		})
	}
}
