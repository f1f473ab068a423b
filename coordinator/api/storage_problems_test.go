package api

import (
	"context"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/mpfsm"
	"github.com/kvctrl/kvctrl/coordinator/servers"
	"github.com/kvctrl/kvctrl/coordinator/storage/l2policy"
	"github.com/kvctrl/kvctrl/coordinator/storage/topology"
	"github.com/kvctrl/kvctrl/internal/telemetry/hitrate"
)

func TestStorage_ReportsWhatKeepsALimitFromHolding(t *testing.T) {
	for name, tt := range map[string]struct {
		limits string
		disk   topology.Attachment
		want   string // the code of the only urgent problem
	}{
		"one disk":  {limits: "--l2-limit 1GiB", disk: topology.Attachment{Count: 1}},
		"two disks": {limits: "--l2-limit 1GiB", disk: topology.Attachment{Count: 2}, want: "pool_unmanaged"},
		"two disks without a limit": {
			limits: "no limits",
			disk:   topology.Attachment{Count: 2},
		},
		"undeclared sharing": {
			limits: "--l2-limit 1GiB",
			disk:   topology.Attachment{SharesWith: "mp-2"},
			want:   "pool_shared_undeclared",
		},
		"sharing with a gone server": {
			limits: "--l2-limit 1GiB",
			disk:   topology.Attachment{SharesWith: "mp-3"},
		},
		"limit for another adapter": {
			limits: "--l2-limit 5 --l2-limit fs_native=1GiB",
			want:   "pool_limit_held",
		},
	} {
		eviction := servers.Eviction{Interval: time.Hour, Policy: new(l2policy.Parse(tt.limits))}
		withCluster(t, replicas{eviction: eviction}, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
			want(t, r.send(t, "POST", "/instances", registration("mp-2", "10.0.1.2", 8080)), 200, "")
			disk := tt.disk
			disk.Server = "mp-1"
			disk.Type = "fs"
			disk.Backend = "fs"
			disk.Location = "/cache"
			update := topology.Update{Changes: []topology.Change{{Action: topology.Attach, Attachment: disk}}}
			if _, err := r.node.Submit(t.Context(), mpfsm.EncodeLayout(update)); err != nil {
				t.Fatal(err)
			}
			c.store(chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}, 1,
				sequence(8), singleRank)

			view := r.api.viewStorage(t.Context(), time.Second, false)
			metrics := r.send(t, "GET", "/metrics", "").Body.String()
			raised := regexp.MustCompile(`_storage_problems\{code="(\w+)"\} [1-9]`).FindAllStringSubmatch(metrics, -1)
			var codes []string
			for _, match := range raised {
				codes = append(codes, match[1])
			}
			if got := strings.Join(codes, " "); got != tt.want {
				t.Errorf("%s: got the problems %q, want %q", name, got, tt.want)
			}
			body := r.send(t, "GET", "/storage", "").Body.String()
			if !strings.Contains(body, tt.want) || !strings.Contains(body, `["mp-1"],"locations":["/cache"]`) {
				t.Errorf("%s: got %s", name, body)
			}
			advice := r.api.failingStoresProblem(view, "mp-1", hitrate.StoreFailures{}).Advice
			if strings.Contains(advice, "set --l2-limit") != (tt.limits == "no limits") {
				t.Errorf("%s: got the advice %q for failing stores", name, advice)
			}
			preview := r.send(t, "POST", "/cache/purge-preview", `{"model_name":"m"}`).Body.String()
			if strings.Contains(preview, `"unmanaged"`) != (disk.Count > 1) {
				t.Errorf("%s: got the preview %s", name, preview)
			}
		})
	}
}

func TestStorage_SaysWhenALimitReliesOnEqualPaths(t *testing.T) {
	for name, tt := range map[string]struct {
		limit           string
		confirmed, want bool
	}{
		"never scanned":       {limit: "3", want: true},
		"confirmed by a scan": {limit: "3", confirmed: true},
		"far below the limit": {limit: "1GiB"},
	} {
		eviction := servers.Eviction{Interval: time.Hour, Policy: new(l2policy.Parse("--l2-limit " + tt.limit))}
		withCluster(t, replicas{eviction: eviction}, 1, func(t *testing.T, c *replicas) {
			r := c.all[0]
			var update topology.Update
			for i, id := range []string{"mp-1", "mp-2"} {
				want(t, r.send(t, "POST", "/instances", registration(id, "10.0.1.1", 8080+i)), 200, "")
				c.store(chunks.Holder{Instance: id, Incarnation: 1, Tier: chunks.L2, Backend: "fs", Shared: true}, 1,
					sequence(8), singleRank)
				update.Changes = append(update.Changes, topology.Change{
					Action: topology.Attach,
					Server: id, Type: "fs", Shared: true,
					Backend: "fs", Location: "/cache", Confirmed: tt.confirmed,
				})
			}
			update.Revision = r.api.opts.Directory.Layout().Revision()
			if _, err := r.node.Submit(t.Context(), mpfsm.EncodeLayout(update)); err != nil {
				t.Fatal(err)
			}
			body := r.send(t, "GET", "/storage", "").Body.String()
			if strings.Contains(body, "the limit applies to their sum") != tt.want {
				t.Errorf("%s: got %s", name, body)
			}
		})
	}
}

// Until it expires, a crashed server still mounts its pool, and the deletes that are sent to it fail.
func TestStorage_ACrashedServerRaisesNoStall(t *testing.T) {
	var silence atomic.Int64
	withSilence := func(o *Options) {
		o.HeartbeatAges = func(context.Context) (map[uint64]time.Duration, error) {
			server, _ := o.Directory.Server("mp-1")
			return map[uint64]time.Duration{server.RegistrationID: time.Duration(silence.Load())}, nil
		}
	}
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		want(t, r.send(t, "POST", "/instances", registration("mp-1", "10.0.1.1", 8080)), 200, "")
		disk := chunks.Holder{Instance: "mp-1", Incarnation: 1, Tier: chunks.L2, Backend: "fs"}
		c.store(disk, 1, sequence(8), singleRank)
		urgent := func() (codes []string) {
			view := r.api.viewStorage(t.Context(), time.Second, false)
			pool := view.pools[0]
			refused := &l2policy.Stall{Cause: l2policy.RequestsFail, Error: "connection refused"}
			view.limits[pool.Pool] = l2policy.Limit{Bytes: 1}
			view.reports[pool.Pool] = l2policy.PoolReport{LimitStall: refused, ExpiryStall: refused}
			for _, f := range r.api.poolProblems(view, pool) {
				if f.Urgent {
					codes = append(codes, f.Code)
				}
			}
			return codes
		}
		if got := strings.Join(urgent(), " "); got != "pool_over_limit pool_expiry_stalled" {
			t.Errorf("got %q for a running server, want both stalls", got)
		}
		silence.Store(int64(heartbeatWarningAge + time.Second))
		if got := urgent(); len(got) > 0 {
			t.Errorf("got %q for a server without heartbeats, want no problem", got)
		}
	}, withSilence)
}

func TestDescribeStall_AdvisesAScanOnlyForADisk(t *testing.T) {
	for adapter, want := range map[string]string{
		"fs": "kvctrld scan", "valkey": "#let-only-kvctrl-evict", "s3": "can send its events",
	} {
		_, advice := describeStall(&l2policy.Stall{Cause: l2policy.Unreported}, adapter)
		if !strings.HasSuffix(advice, want) {
			t.Errorf("%s: got the advice %q, want it to end with %q", adapter, advice, want)
		}
	}
}
