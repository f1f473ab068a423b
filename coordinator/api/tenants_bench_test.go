package api

import (
	"encoding/binary"
	"fmt"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/outbox"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// BenchmarkTenants measures the CPU time of the monitoring routes with 50,000 tenants on 64 servers. Each tenant has a
// quota, and four chunks in both tiers of two servers.
func BenchmarkTenants(b *testing.B) {
	const tenants, servers = 50_000, 64
	dir := &directory.Directory{}
	for i := range servers {
		dir.Register(directory.Registration{ID: fmt.Sprint("mp-", i), IP: "10.0.0.1", HTTPPort: 8080,
			RegistrationID: uint64(i + 1)}, 256)
	}
	hashes := make([]byte, 4*32)
	for i := range tenants {
		salt := fmt.Sprint("tenant-", i)
		for at := 0; at < len(hashes); at += 32 {
			binary.LittleEndian.PutUint64(hashes[at:], uint64(i<<8|at))
		}
		storeForTenant(dir, fmt.Sprint("mp-", i%servers), "m", salt, hashes)
		storeForTenant(dir, fmt.Sprint("mp-", (i+1)%servers), "m", salt, hashes)
		dir.SetQuota(salt, gib)
	}
	s, err := New(Options{Node: standaloneNode{cluster.New()}, State: fsm.New(fsm.Options{}), Directory: dir,
		Outbox: outbox.New(outbox.Options{}), Addr: "127.0.0.1:0"})
	if err != nil {
		b.Fatal(err)
	}
	for _, path := range []string{"/metrics", "/admin/status"} {
		b.Run(path[1:], func(b *testing.B) {
			start := testutil.CPUTime()
			for b.Loop() {
				w := httptest.NewRecorder()
				s.Handler().ServeHTTP(w, httptest.NewRequest("GET", "http://127.0.0.1"+path, nil))
				if w.Code != 200 {
					b.Fatalf("got %d %s", w.Code, w.Body)
				}
			}
			b.ReportMetric(float64(testutil.CPUTime()-start)/float64(time.Millisecond)/float64(b.N), "cpu-ms/op")
		})
	}
}
