package e2e

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/loadgen"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

// TestCluster_NonVoters runs two non-voting replicas next to three voters, with workers and
// clients at all five. First a non-voter is killed. Then both non-voters and a voter are killed,
// which leaves two of five replicas but two of three votes. Then the leader is killed, and
// another voter takes over. The load is light, because five replicas share the machine, and starving either of two
// voters would end the quorum.
func TestCluster_NonVoters(t *testing.T) {
	testutil.SkipUnlessLong(t)
	faultTest{nonVoters: 2, light: true, rounds: 2, inject: func(t *testing.T, c *Cluster, l *clusterLoad) {
		nonVoters := c.Replicas()[3:]
		isVoter := func(r *Replica) bool { return !slices.Contains(nonVoters, r) }
		followers := c.Followers()
		voter := followers[slices.IndexFunc(followers, isVoter)]
		for _, kill := range [][]*Replica{{nonVoters[0]}, {nonVoters[0], nonVoters[1], voter}, {c.Leader()}} {
			for _, r := range kill {
				r.Kill()
			}
			from := time.Now()
			if slices.Contains(nonVoters, c.Leader()) {
				t.Error("a replica without a vote leads")
			}
			<-time.After(loadInterval())
			l.checkCommandProgress(from)
			l.checkNoLoss()
			for _, r := range kill {
				r.Restart()
			}
			c.Await()
		}
		c.wantVotes(3, nonVoters)
	}}.run(t)
}

// wantVotes checks that there are that many voters, and that the non-voters are members without
// a vote.
func (c *Cluster) wantVotes(voters int, nonVoters []*Replica) {
	c.t.Helper()
	s, err := c.Status(c.Leader())
	if err != nil {
		c.t.Fatal(err)
	}
	votes := 0
	for _, m := range s.Nodes {
		if m.Voter {
			votes++
		}
		if m.Voter && slices.ContainsFunc(nonVoters, func(r *Replica) bool { return r.PeerAddr() == m.PeerAddr }) {
			c.t.Errorf("the non-voter at %s votes", m.PeerAddr)
		}
	}
	if votes != voters || len(s.Nodes) != voters+len(nonVoters) {
		c.t.Errorf("%d members, %d of them vote, want %d and %d", len(s.Nodes), votes, voters+len(nonVoters), voters)
	}
}

// withNonVoters starts three voters under admits and evicts, and two non-voters that have caught
// up.
func withNonVoters(b *testing.B, admits float64) (c *Cluster, background *admitLoad, nonVoters []*Replica) {
	b.Helper()
	c = StartCluster(b, 3, ClusterOptions{Args: []string{"--chunk-size", "16", "--hash", "builtin@0"}})
	background = backgroundAdmits(b, c, admits) // at the voters
	nonVoters = []*Replica{c.Add("--no-vote"), c.Add("--no-vote")}
	c.wantVotes(3, nonVoters)
	<-time.After(2 * time.Second)
	return c, background, nonVoters
}

// BenchmarkNonVoters_Age measures the staleness that non-voters report while workers at three
// voters admit 20 000 chunks per second and evict as many, and the real time from an admit
// at a voter until a lookup at a non-voter finds it.
func BenchmarkNonVoters_Age(b *testing.B) {
	const admits, probes = 20_000, 500
	c, background, nonVoters := withNonVoters(b, admits)
	w := startWorker(b, c.Followers()[0], simworker.Options{Instance: "probe", BatchOps: 1})
	rng := rand.New(rand.NewPCG(1, 0))
	var mu sync.Mutex
	var took, stale []time.Duration
	for range probes {
		tokens := randomTokens(rng, 1)
		keys := w.Chunks(tokens)
		pushed := time.Now()
		w.StoreKeys(simworker.LocalCPU, keys)
		var asking sync.WaitGroup
		for _, r := range nonVoters {
			asking.Go(func() {
				at := &client{r: r, http: c.client}
				for found := false; !found; {
					old, hits, err := at.agedLookup(tokens)
					if err != nil || time.Since(pushed) > 30*time.Second {
						b.Errorf("an admit is not visible at a non-voter after %s: %v", time.Since(pushed), err)
						return
					}
					found = hits["probe"] == len(tokens)
					mu.Lock()
					stale = append(stale, old)
					if found {
						took = append(took, time.Since(pushed))
					}
					mu.Unlock()
					<-time.After(time.Millisecond)
				}
			})
		}
		asking.Wait()
		if b.Failed() {
			b.FailNow()
		}
		<-time.After(time.Duration(rng.IntN(10_000)) * time.Microsecond)
	}
	rate := background.stop(b)
	slices.Sort(took)
	slices.Sort(stale)
	fmt.Printf("%s: three voters, two non-voters, %.0f admits/s and as many evicts:\n", b.Name(), rate)
	fmt.Printf("  X-Kvctrl-Staleness-Ms of the non-voters: p50 %s, p99 %s, worst %s\n", quantile(stale, 0.5),
		quantile(stale, 0.99),
		quantile(stale, 1))
	fmt.Printf("  an admit pushed to a voter, until a lookup at a non-voter finds it: p50 %s, p99 %s, worst %s\n",
		quantile(took, 0.5), quantile(took, 0.99), quantile(took, 1))
	b.ReportMetric(float64(quantile(stale, 0.99).Milliseconds()), "stale-p99-ms")
	b.ReportMetric(float64(quantile(took, 0.5).Microseconds())/1000, "visible-p50-ms")
	b.ReportMetric(float64(quantile(took, 0.99).Microseconds())/1000, "visible-p99-ms")
	b.ReportMetric(0, "ns/op")
}

// BenchmarkNonVoters_Cost measures the CPU time per admit or evict on each kind of replica, at
// full speed. It includes what a replica uses without any load, which matters if the
// machine is so busy that the rate is low; the output says how much that is.
func BenchmarkNonVoters_Cost(b *testing.B) {
	const (
		operations = 4_000_000
		round      = 1000            // chunks that each worker stores at a time
		still      = 5 * time.Second // how long the CPU time is measured without load
	)
	c, background, nonVoters := withNonVoters(b, 0)
	leader := c.Leader()
	kinds := []struct {
		name string
		r    *Replica
	}{{"leader", leader}, {"voter", c.replicas[(c.indexOf(leader)+1)%3]}, {"copy", nonVoters[0]}}
	used := func() (all []time.Duration) {
		for _, k := range kinds {
			all = append(all, busyTime(b, k.r))
		}
		return all
	}
	beforeIdle := used()
	<-time.After(still)
	beforeLoad := used()
	began := time.Now()
	sent := background.fleet.Stats().Sent.Operations
	rng := rand.New(rand.NewPCG(1, 0))
	for background.fleet.Stats().Sent.Operations-sent < operations {
		for _, w := range background.fleet.Workers() {
			w.StoreKeys(simworker.LocalCPU, randomKeys(rng, round))
		}
		if !background.fleet.Flush(time.Minute) {
			b.Fatal("operations are not sent within a minute")
		}
	}
	c.Converge()
	afterLoad := used()
	took := time.Since(began)
	ops := float64(background.fleet.Stats().Sent.Operations - sent)
	fmt.Printf("%s: %.0f operations at three voters, beside two non-voters, %.0f a second; CPU time of each:\n",
		b.Name(), ops, ops/took.Seconds())
	for i, k := range kinds {
		each := float64(afterLoad[i]-beforeLoad[i]) / ops
		fmt.Printf("  %s %.0f ns, and %.1f %% of a core without any\n", k.name, each,
			100*(beforeLoad[i]-beforeIdle[i]).Seconds()/still.Seconds())
		b.ReportMetric(each, k.name+"-ns/operation")
	}
	b.ReportMetric(0, "ns/op")
}

// agedLookup is lookup that also returns the reported staleness.
func (c *client) agedLookup(tokens []int64) (old time.Duration, hits map[string]int, err error) {
	body, err := json.Marshal(map[string]any{"tokens": tokens})
	if err != nil {
		return 0, nil, err
	}
	status, header, answer, err := c.exchange(http.MethodPost, "/lookup", body)
	if err != nil {
		return 0, nil, err
	}
	ms, err := strconv.ParseInt(header.Get("X-Kvctrl-Staleness-Ms"), 10, 64)
	if status != http.StatusOK || err != nil {
		return 0, nil,
			fmt.Errorf("POST /lookup answers %d, staleness %q: %s", status, header.Get("X-Kvctrl-Staleness-Ms"), answer)
	}
	hits, err = parseHits(answer)
	return time.Duration(ms) * time.Millisecond, hits, err
}

// busyTime returns the CPU time that a replica has used.
func busyTime(b *testing.B, r *Replica) time.Duration {
	b.Helper()
	d, err := loadgen.CPUTime([]int{r.Pid()})
	if err != nil {
		b.Fatal(err)
	}
	return d
}
