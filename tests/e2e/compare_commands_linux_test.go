package e2e

import (
	"flag"
	"fmt"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/internal/sim/simworker"
)

var (
	compareFlag     = flag.String("e2e.compare", "", "comma-separated kvctrld binaries for TestCompare_Commands")
	compareOnlyFlag = flag.String("e2e.compare-only", "", "run only the workloads whose names contain this")
)

// commandWorkload is an ordinary use of commands, among engines that are slow but healthy.
type commandWorkload struct {
	// transfers has the time that each engine needs to send a prompt.
	transfers []time.Duration
	fsync     time.Duration // is added to each of the replica's
	submit    func(*workloadRun)
}

func seconds(values ...float64) (durations []time.Duration) {
	for _, v := range values {
		durations = append(durations, time.Duration(v*float64(time.Second)))
	}
	return durations
}

// slowFsync makes a commit take more than a second, because it needs two.
const slowFsync = 600 * time.Millisecond

var commandWorkloads = map[string]commandWorkload{
	"fan-out, 0.1 s":                       {transfers: seconds(0.1, 0, 0, 0, 0, 0, 0, 0, 0), submit: fanOut(0)},
	"fan-out, 8 s":                         {transfers: seconds(8, 0, 0, 0, 0), submit: fanOut(0)},
	"fan-out, destination stalls 15 s":     {transfers: seconds(0.1, 0, 0, 0, 0, 0), submit: fanOut(15 * time.Second)},
	"exchange, 0.1 s":                      {transfers: seconds(0.1, 0.1, 0.1, 0.1), submit: exchange},
	"exchange, 6 to 8 s":                   {transfers: seconds(6, 6.6, 7.2, 7.8), submit: exchange},
	"exchange, 16 to 20 s":                 {transfers: seconds(16, 18, 20), submit: exchange},
	"exchange, slow disks":                 {transfers: seconds(1, 1, 1), submit: exchange, fsync: slowFsync},
	"emptying, destination stalls 5 s":     {transfers: seconds(0.2, 0), submit: emptying(60, stalls(1, 5))},
	"emptying, destination stalls 15 s":    {transfers: seconds(0.2, 0), submit: emptying(30, stalls(1, 15))},
	"emptying, source stalls 15 s":         {transfers: seconds(0.2, 0), submit: emptying(30, stalls(0, 15))},
	"emptying, destination sends for 12 s": {transfers: seconds(0.2, 12, 0), submit: emptying(5, sendsOnward)},
	"emptying, slow disks": {transfers: seconds(0.2, 0), submit: emptying(4, stalls(1, 0)),
		fsync: slowFsync},
}

// fanOut copies one prompt to all other engines, of which the first may stall.
func fanOut(stall time.Duration) func(*workloadRun) {
	return func(r *workloadRun) {
		tokens := r.store(0, 1)[0]
		r.engines[1].stall(stall)
		for dest := 1; dest < len(r.engines); dest++ {
			r.copy(0, dest, tokens)
		}
	}
}

// exchange has every engine copy a prompt to each of the others.
func exchange(r *workloadRun) {
	n := len(r.engines)
	var prompts [][][]int64
	for source := range n {
		prompts = append(prompts, r.store(source, n-1))
	}
	for round := range n - 1 {
		for source := range n {
			r.copy(source, (source+1+round)%n, prompts[source][round])
		}
	}
}

// emptying copies the prompts of the first engine to the second, and clears it.
func emptying(prompts int, disturb func(*workloadRun)) func(*workloadRun) {
	return func(r *workloadRun) {
		stored := r.store(0, prompts)
		disturb(r)
		for _, tokens := range stored {
			r.copy(0, 1, tokens)
		}
		r.submit("/clear", map[string]any{"instance_id": r.engines[0].Instance(), "location": simworker.LocalCPU},
			func() bool { return len(r.engines[0].Holds(simworker.LocalCPU)) == 0 })
	}
}

func stalls(engine int, seconds time.Duration) func(*workloadRun) {
	return func(r *workloadRun) { r.engines[engine].stall(seconds * time.Second) }
}

func sendsOnward(r *workloadRun) { r.copy(1, 2, r.store(1, 1)[0]) }

// This checkout completes every command that an earlier release does. The workloads mostly wait, so several run at
// once.
//
//	go test ./tests/e2e -run Compare_Commands -v -e2e.compare OLD,OLDER
func TestCompare_Commands(t *testing.T) {
	if *compareFlag == "" {
		t.Skip("needs -e2e.compare")
	}
	binaries := append(strings.Split(*compareFlag, ","), Binary(t))
	var runs sync.WaitGroup
	slots := make(chan struct{}, 9)
	results := map[string][][]bool{} // by workload, binary and command
	for name, workload := range commandWorkloads {
		if !strings.Contains(name, *compareOnlyFlag) {
			continue
		}
		byBinary := make([][]bool, len(binaries))
		results[name] = byBinary
		for i, binary := range binaries {
			slots <- struct{}{}
			runs.Go(func() {
				defer func() { <-slots }()
				t.Run(fmt.Sprint(name, " #", i), func(t *testing.T) { byBinary[i] = workload.run(t, binary) })
			})
		}
	}
	runs.Wait()
	t.Logf("completed commands with %q, and with this checkout:", binaries[:len(binaries)-1])
	for _, name := range slices.Sorted(maps.Keys(results)) {
		row, own := fmt.Sprintf("%-40s", name), results[name][len(binaries)-1]
		for i, completed := range results[name] {
			count := 0
			for command, isComplete := range completed {
				if isComplete {
					count++
				}
				if isComplete && command < len(own) && !own[command] {
					t.Errorf("%s: command %d has failed, but completes with %s", name, command, binaries[i])
				}
			}
			row += fmt.Sprintf("%4d of %2d", count, len(completed))
		}
		t.Log(row)
	}
}

// workloadRun is one workload on one cluster.
type workloadRun struct {
	t         *testing.T
	cluster   *Cluster
	leader    *Replica
	engines   []*slowEngine
	prompts   int64
	prepare   func()        // is called before the first command
	hasEffect []func() bool // by command
}

// run reports for each command whether it has succeeded and has had its effect.
func (w commandWorkload) run(t *testing.T, binary string) (completed []bool) {
	c := StartCluster(t, 1, ClusterOptions{Binary: binary, Args: []string{"--raft-multiplier", "10"}})
	r := &workloadRun{t: t, cluster: c, leader: c.Leader()}
	r.prepare = sync.OnceFunc(func() { delayFsyncs(t, r.leader, w.fsync) })
	Eventually(t, formTimeout, "the format level", func() error {
		if status, err := c.Status(r.leader); err != nil || status.FormatLevel <= 1 {
			return fmt.Errorf("it has not been raised (%v)", err)
		}
		return nil
	})
	r.engines = startSlowEngines(t, r.leader, w.transfers)
	w.submit(r)

	// A command may wait for one deadline, and run for another.
	client, deadline := newClient(t, r.leader), time.Now().Add(100*time.Second)
	for i := range r.hasEffect {
		var event eventView
		for {
			event, _, _ = client.event(strconv.Itoa(i))
			if !slices.Contains([]string{"", "pending", "running"}, event.Status) || time.Now().After(deadline) {
				break
			}
			time.Sleep(500 * time.Millisecond)
		}
		completed = append(completed, event.Status == "done")
	}
	for i, hasEffect := range r.hasEffect {
		completed[i] = completed[i] && hasEffect()
	}
	return completed
}

// store gives an engine new prompts, and waits until they are indexed.
func (r *workloadRun) store(engine, count int) (prompts [][]int64) {
	for range count {
		r.prompts++
		prompts = append(prompts, prompt(1000*r.prompts))
		r.engines[engine].Store(prompts[len(prompts)-1])
	}
	newClient(r.t, r.leader).found(r.t, prompts[count-1], r.engines[engine].Instance())
	return prompts
}

func (r *workloadRun) copy(source, dest int, tokens []int64) {
	r.submit("/move", map[string]any{
		"old_position": []string{r.engines[source].Instance(), simworker.LocalCPU},
		"new_position": []string{r.engines[dest].Instance(), simworker.LocalCPU},
		"tokens":       tokens, "should_copy": true,
	}, func() bool { return r.engines[dest].hasReceived(tokens) })
}

func (r *workloadRun) submit(path string, command map[string]any, hasEffect func() bool) {
	r.prepare()
	command["event_id"] = strconv.Itoa(len(r.hasEffect))
	r.hasEffect = append(r.hasEffect, hasEffect)
	r.cluster.mustPost(r.leader, http.StatusAccepted, path+"?wait=false", command)
}

// delayFsyncs slows a replica's disk down until the test ends.
func delayFsyncs(t *testing.T, r *Replica, delay time.Duration) {
	if delay == 0 {
		return
	}
	strace := exec.Command("strace", "-f", "-qq", "-o", os.DevNull, "-p", strconv.Itoa(r.Pid()), "-e",
		"trace=fsync,fdatasync", "-e", fmt.Sprint("inject=fsync,fdatasync:delay_exit=", delay.Microseconds()))
	if err := strace.Start(); err != nil {
		t.Fatalf("slow disks need strace: %v", err)
	}
	t.Cleanup(func() {
		_ = strace.Process.Signal(syscall.SIGTERM)
		_ = strace.Wait() // It reports the signal.
	})
	Eventually(t, readyTimeout, "strace", func() error {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", r.Pid()))
		if err != nil || strings.Contains(string(status), "TracerPid:\t0\n") {
			return fmt.Errorf("it has not attached (%v)", err)
		}
		return nil
	})
}
