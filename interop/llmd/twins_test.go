package main

import (
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"syscall"
	"testing"
	"time"
)

// known is a prompt with the scores that a router must return for it.
type known struct {
	question
	want scores
}

// Two routers share one DNS name, as in llm-d's chart, and both learn what the servers hold. Their scores stay correct
// while the leader is killed, and while each replica restarts in turn.
func TestRoutersBehindOneName(t *testing.T) {
	const name = "llm-d.test"
	_, port, _ := net.SplitHostPort(freeAddress(t))
	hosts := filepath.Join(t.TempDir(), "hosts")
	if err := os.WriteFile(hosts, []byte("127.0.0.2 "+name+"\n127.0.0.3 "+name+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	// Only the replicas see the name, in a mount namespace of their own.
	apart := []string{"unshare", "--mount"}
	if os.Getuid() != 0 {
		apart = append(apart, "--map-root-user")
	}
	apart = append(apart, "sh", "-c", `mount --bind "$0" /etc/hosts && exec "$@"`, hosts)
	if out, err := exec.Command(apart[0], append(apart[1:], "true")...).CombinedOutput(); err != nil {
		t.Skipf("a name with two addresses needs a mount namespace: %v: %s", err, out)
	}

	routers := []*indexer{startIndexerAt(t, "127.0.0.2:"+port), startIndexerAt(t, "127.0.0.3:"+port)}
	r := startReplicas(t, "tcp://"+name+":"+port, pods, apart...)
	one, two := r.register(t, "node-1"), r.register(t, "node-2")
	prompts := []known{{prompt(1), scores{pod1: inMemory}}, {prompt(2), scores{pod2: onDisk, pod3: onDisk}}}
	one.tell(t, "store", "l1", prompts[0].question)
	two.tell(t, "store", "l2", prompts[1].question)
	for _, i := range routers {
		for _, p := range prompts {
			i.await(t, soon, p.question, p.want)
		}
	}

	stop := watch(t, routers, prompts)
	r.killLeader(t)
	for n := range r.processes {
		r.start(t)
		time.Sleep(time.Second) // Let watch query the routers between restarts.
		r.end(n, syscall.SIGTERM)
	}
	r.start(t)
	later := known{prompt(3), scores{pod1: inMemory}}
	one.tell(t, "store", "l1", later.question)
	for _, i := range routers {
		i.await(t, afterFailover, later.question, later.want)
	}
	stop()
}

// momentarily is how long an answer may be wrong. When a new leader announces the chunks again, llm-d removes each one
// before it stores it.
const momentarily = 200 * time.Millisecond

// watch queries the routers until stop is called, and fails the test if an answer stays wrong.
func watch(t *testing.T, routers []*indexer, prompts []known) (stop func()) {
	over := make(chan struct{})
	var asking sync.WaitGroup
	for _, i := range routers {
		asking.Go(func() {
			wrong := make([]time.Time, len(prompts)) // since when; zero if the last answer was right
			for asked := 0; ; asked++ {
				select {
				case <-over:
					t.Logf("%s was asked %d times", i.events, asked)
					return
				case <-time.After(time.Millisecond):
				}
				p, since := prompts[asked%len(prompts)], &wrong[asked%len(prompts)]
				got, err := i.ask(p.question)
				if err == nil && maps.EqualFunc(got, p.want, near) {
					*since = time.Time{}
				} else if since.IsZero() {
					*since = time.Now()
				} else if time.Since(*since) > momentarily {
					t.Errorf("%s: %d tokens from %d on: %v, %v, want %v", i.events, len(p.TokenIDs), p.TokenIDs[0],
						got, err, p.want)
				}
			}
		})
	}
	stop = sync.OnceFunc(func() {
		close(over)
		asking.Wait()
	})
	t.Cleanup(stop)
	return stop
}
