package e2e

import (
	"encoding/json"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

var restartKeys = flag.Int("e2e.keys", 10_000_000, "keys of BenchmarkRestart")

// BenchmarkRestart fills a replica with keys, each of them held by one or three workers,
// and kills it. It measures how long the replica takes to be ready again, both from the log
// alone and with a snapshot, and how much memory it uses.
func BenchmarkRestart(b *testing.B) {
	for _, each := range []int{1, 3} {
		b.Run(fmt.Sprintf("%d-holders", each), func(b *testing.B) {
			for range b.N {
				r := Start(b, Options{})
				empty := resident(b, r)
				fillReplica(b, r, *restartKeys, each)
				pairs := float64(*restartKeys * each)
				memory := func(when string) {
					now := resident(b, r)
					b.ReportMetric(float64(now)/pairs, "B/holder-"+when)
					b.ReportMetric(float64(now-empty)/pairs, "B/holder-"+when+"-beyond-empty")
				}
				restart := func(from string) {
					r.Kill()
					begin := time.Now()
					r.Relaunch()
					Eventually(b, 5*time.Minute, "ready", r.isReady)
					b.ReportMetric(time.Since(begin).Seconds(), "s-"+from)
					if s := status(b, r); s.Keys != int64(pairs) {
						b.Fatalf("%d pairs of key and holder after the restart, want %.0f", s.Keys, pairs)
					}
				}
				memory("filled")
				restart("from-log")
				resp, err := (&http.Client{Timeout: time.Minute}).Post(r.URL("/admin/snapshot"), "", nil)
				if err != nil || resp.StatusCode != http.StatusOK {
					b.Fatal(resp, err)
				}
				restart("from-snapshot")
				memory("restarted")
				r.Kill()
			}
			b.ReportMetric(0, "ns/op")
		})
	}
}

func (r *Replica) isReady() error {
	resp, err := r.client.Get(r.URL("/readyz"))
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("/readyz answers %s", resp.Status)
	}
	return nil
}

// fillReplica lets instances with the given number of ranks store keys, at most a million
// each. All ranks of an instance store the same ones.
func fillReplica(b *testing.B, r *Replica, keys, ranks int) {
	b.Helper()
	const most = 1_000_000
	for i, left := 0, keys; left > 0; i, left = i+1, left-most {
		stored := randomKeys(rand.New(rand.NewPCG(3, uint64(i))), min(left, most))
		for rank := range ranks {
			w, err := simworker.New(simworker.Options{Instance: "full-" + strconv.Itoa(i), Rank: int64(rank),
				BatchOps: 1000, MaxQueued: 2 * most,
				Pull: r.PullAddr(), Reply: r.ReplyAddr()})
			if err == nil {
				err = w.Start(b.Context())
			}
			if err != nil {
				b.Fatal(err)
			}
			w.StoreKeys(simworker.LocalCPU, stored)
			want := int64(keys-left)*int64(ranks) + int64(rank+1)*int64(len(stored))
			Eventually(b, 5*time.Minute, fmt.Sprintf("%d pairs of key and holder", want), func() error {
				if s := status(b, r); s.Keys != want {
					return fmt.Errorf("there are %d", s.Keys)
				}
				return nil
			})
			if err := w.Kill(); err != nil {
				b.Fatal(err)
			}
		}
	}
}

func status(b *testing.B, r *Replica) (s Status) {
	b.Helper()
	resp, err := r.client.Get(r.URL("/admin/status"))
	if err != nil {
		b.Fatal(err)
	}
	defer resp.Body.Close()
	if err := json.NewDecoder(resp.Body).Decode(&s); err != nil {
		b.Fatal(err)
	}
	return s
}

// resident returns a replica's own memory, without pages of files, which the kernel can
// reclaim when needed.
func resident(b *testing.B, r *Replica) int64 {
	b.Helper()
	text, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.Pid()))
	if err != nil {
		b.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(text), "RssAnon:")
	kb, err := strconv.ParseInt(strings.Fields(rest)[0], 10, 64)
	if err != nil {
		b.Fatal(err)
	}
	return kb << 10
}
