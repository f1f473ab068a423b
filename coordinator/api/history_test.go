package api

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/httpapi/history"
)

func TestHistory_SamplesStorageAndServerStarts(t *testing.T) {
	eviction := servers.Eviction{Interval: time.Hour, Policy: new(l2policy.Parse("--l2-limit fs=4 --l2-limit s3=10"))}
	withCluster(t, replicas{eviction: eviction}, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		wantStorage := func(want string) {
			t.Helper()
			s := r.api.historyStats().Storage
			got := fmt.Sprintf("%d of %d, %d unlimited", s.Used, s.Limit, s.Unlimited)
			if s.Fullest != nil {
				got += fmt.Sprint(", fullest ", *s.Fullest)
			}
			if got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		wantStart := func(ms int64) {
			t.Helper()
			want := []history.Mark{{Time: ms, Kind: history.MarkStart, Subject: "mp-1"}}
			if got := r.api.historyStats().Marks; !slices.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
		}
		want(t, r.send(t, "POST", "/instances", server1), 200, "")
		for i, backend := range []string{"fs", "fs", "s3", "resp"} { // one byte each
			tierStore{incarnation: 7, seq: i + 1, tier: "l2", backend: backend}.wantApplied(t, r)
		}
		wantStorage("3 of 14, 1 unlimited, fullest 0.5")

		want(t, r.send(t, "POST", "/instances", server1), 200, "") // The same process registers again.
		wantStart(7000)
		tierStore{incarnation: 9, seq: 1, tier: "l1", backend: "dram"}.wantApplied(t, r)
		wantStart(9000)

		want(t, r.send(t, "DELETE", "/instances/mp-1", ""), 204, "")
		wantStorage("3 of 14, 1 unlimited")
	})
}
