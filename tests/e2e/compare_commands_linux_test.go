package e2e

import (
	"errors"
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

	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/sim/simworker"
	"github.com/kvctrl/kvctrl/internal/testutil"
)

var (
	compareFlag     = flag.String("e2e.compare", "", "comma-separated kvctrld binaries for TestCompare_Commands")
	compareOnlyFlag = flag.String("e2e.compare-only", "", "run only the workloads whose names contain this")
)

// commandWorkload is an ordinary use of commands, among engines that are slow, or of which one has failed.
type commandWorkload struct {
	// transfers has one element for each engine: the time that the engine needs to send a prompt.
	transfers []time.Duration
	// fsync is a delay that is added to each fsync of the replica.
	fsync time.Duration
	// submit sends the commands, and says how each should end. It identifies an engine by its index in transfers.
	submit func(*workloadRun)
	// hasLongCommands means that the moves of unmodified sources may fail, because they wait for busy destinations.
	hasLongCommands bool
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
	"exchange, 16 to 20 s":                 {transfers: seconds(16, 18, 20), submit: exchange, hasLongCommands: true},
	"exchange, slow disks":                 {transfers: seconds(1, 1, 1), submit: exchange, fsync: slowFsync},
	"emptying, destination stalls 5 s":     {transfers: seconds(0.2, 0), submit: emptying(60, stalls(1, 5))},
	"emptying, destination stalls 15 s":    {transfers: seconds(0.2, 0), submit: emptying(30, stalls(1, 15))},
	"emptying, source stalls 15 s":         {transfers: seconds(0.2, 0), submit: emptying(30, stalls(0, 15))},
	"emptying, destination sends for 12 s": {transfers: seconds(0.2, 12, 0), submit: emptying(5, sendsOnward)},
	"emptying, slow disks": {transfers: seconds(0.2, 0), submit: emptying(4, stalls(1, 0)),
		fsync: slowFsync},

	"destination hangs during a command": {transfers: seconds(0.1, 0, 0), submit: hangsDuringCommand},
	"batch with a suspect destination":   {transfers: seconds(4, 0, 0), submit: suspectInBatch},
	"lost machine":                       {transfers: seconds(0), submit: lostMachine},
	"destination is starting":            {transfers: seconds(2, 0), submit: startingDestination},
	"destination has crashed":            {transfers: seconds(2, 0, 0), submit: deadDestination},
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

// emptying stores prompts on the first engine, and calls disturb. It then copies them to the second engine, and clears
// the first.
func emptying(prompts int, disturb func(*workloadRun)) func(*workloadRun) {
	return func(r *workloadRun) {
		stored := r.store(0, prompts)
		disturb(r)
		for _, tokens := range stored {
			r.copy(0, 1, tokens)
		}
		r.clear(0, func(event eventView) bool {
			return event.Status == "done" && len(r.engines[0].Holds(simworker.LocalCPU)) == 0
		})
	}
}

// stalls returns a disturbance in which an engine stops responding for a number of seconds.
func stalls(engine int, seconds time.Duration) func(*workloadRun) {
	return func(r *workloadRun) { r.engines[engine].stall(seconds * time.Second) }
}

// sendsOnward is a disturbance that keeps the second engine busy with a copy to the third.
func sendsOnward(r *workloadRun) { r.copy(1, 2, r.store(1, 1)[0]) }

// hangsDuringCommand copies a prompt to an engine that hangs with a clear, and then to a healthy one.
func hangsDuringCommand(r *workloadRun) {
	tokens := r.store(0, 1)[0]
	r.engines[1].stall(time.Hour)
	r.clear(1, hasFailed)
	Eventually(r.t, readyTimeout, "the clear", func() error {
		if event, _, _ := newClient(r.t, r.leader).event("0"); event.Status != "running" {
			return fmt.Errorf("it is %s", event.Status)
		}
		return nil
	})
	r.copyTo(0, r.engines[1].Instance(), tokens, hasFailed)
	r.copy(0, 2, tokens)
}

// suspectInBatch sends one copy to a lost machine that status reports, and eight to a healthy engine.
func suspectInBatch(r *workloadRun) {
	prompts := r.store(0, 9)
	r.engines[1].loseMachine(r.t)
	if err := r.awaitSuspect(); err != nil {
		r.t.Fatal(err)
	}
	r.copyTo(0, r.engines[1].Instance(), prompts[0], hasFailed)
	for _, tokens := range prompts[1:] {
		r.copy(0, 2, tokens)
	}
}

// lostMachine sends three commands to a lost machine. All must fail well before their deadline.
func lostMachine(r *workloadRun) {
	r.store(0, 1)
	r.engines[0].loseMachine(r.t)
	for range 3 {
		r.clear(0, func(event eventView) bool {
			return hasFailed(event) && time.Duration(event.Finished-event.Created)*time.Microsecond < 30*time.Second
		})
	}
}

// startingDestination queues a copy for an engine that has not opened its P2P port yet, and must not count as hung.
func startingDestination(r *workloadRun) {
	tokens := r.store(0, 1)[0]
	starting := engine(r.t, r.leader,
		simworker.Options{Instance: "starting", PeerInitURL: new(testutil.ClosedAddr(r.t))})
	starting.Store(prompt(1))
	newClient(r.t, r.leader).found(r.t, prompt(1), starting.Instance())
	r.copy(0, 1, tokens)
	r.copyTo(0, starting.Instance(), tokens, func(event eventView) bool {
		return hasFailed(event) && !r.reports(problem.EngineTimeouts)
	})
}

// deadDestination queues a copy for an engine that has crashed. The engine must be reported as suspect.
func deadDestination(r *workloadRun) {
	tokens := r.store(0, 1)[0]
	r.engines[2].crash(r.t)
	r.copy(0, 1, tokens)
	r.copyTo(0, r.engines[2].Instance(), tokens, func(event eventView) bool {
		return hasFailed(event) && r.awaitSuspect() == nil
	})
}

func hasFailed(event eventView) bool { return event.Status == "failed" || event.Status == "timed_out" }

// TestCompare_Commands checks for regressions: if a command ends as it should with an earlier release, it must also do
// so with this checkout. Each workload runs on a fleet with the plugin, and on a mixed one. The workloads mostly wait,
// so several run at once.
//
//	go test ./tests/e2e -run Compare_Commands -v -e2e.compare OLD,OLDER
func TestCompare_Commands(t *testing.T) {
	if *compareFlag == "" {
		t.Skip("needs -e2e.compare")
	}
	binaries := append(strings.Split(*compareFlag, ","), Binary(t))
	var runs sync.WaitGroup
	slots := make(chan struct{}, 9)
	results := map[string][][]commandResult{} // by workload and fleet, binary and command
	for workloadName, workload := range commandWorkloads {
		for fleet, isMixed := range map[string]bool{"plugin": false, "mixed": true} {
			name := fmt.Sprintf("%s (%s)", workloadName, fleet)
			if !strings.Contains(name, *compareOnlyFlag) {
				continue
			}
			byBinary := make([][]commandResult, len(binaries))
			results[name] = byBinary
			for i, binary := range binaries {
				slots <- struct{}{}
				runs.Go(func() {
					defer func() { <-slots }()
					t.Run(fmt.Sprint(name, " #", i), func(t *testing.T) {
						byBinary[i] = workload.run(t, binary, isMixed)
					})
				})
			}
		}
	}
	runs.Wait()
	t.Logf("commands that end as they should with %q, and with this checkout:", binaries[:len(binaries)-1])
	for _, name := range slices.Sorted(maps.Keys(results)) {
		compareResults(t, name, binaries, results[name])
	}
}

// compareResults logs the results of one workload, and compares those of the last binary with the others.
func compareResults(t *testing.T, name string, binaries []string, byBinary [][]commandResult) {
	row, own := fmt.Sprintf("%-50s", name), byBinary[len(byBinary)-1]
	for i, results := range byBinary {
		count := 0
		for command, result := range results {
			if !result.isRight {
				continue
			}
			count++
			if command >= len(own) || own[command].isRight {
				continue
			}
			report := t.Errorf
			if result.mayFail {
				report = t.Logf
			}
			report("%s: command %d ends as it should with %s, but not with this checkout", name, command, binaries[i])
		}
		row += fmt.Sprintf("%4d of %2d", count, len(results))
	}
	t.Log(row)
}

type commandResult struct {
	isRight bool // it has ended as it should
	mayFail bool // see commandWorkload.hasLongCommands
}

// workloadRun is one workload on one cluster.
type workloadRun struct {
	t        *testing.T
	cluster  *Cluster
	leader   *Replica
	engines  []*slowEngine
	prompts  int64
	prepare  func() // is called before the first command
	commands []submittedCommand
}

type submittedCommand struct {
	source  *slowEngine
	isRight func(eventView) bool // is called when all commands have ended
}

func (w commandWorkload) run(t *testing.T, binary string, isMixed bool) (results []commandResult) {
	c := StartCluster(t, 1, ClusterOptions{Binary: binary, Args: []string{"--raft-multiplier", "10"},
		UnsafeCommands: true})
	r := &workloadRun{t: t, cluster: c, leader: c.Leader()}
	r.prepare = sync.OnceFunc(func() { delayFsyncs(t, r.leader, w.fsync) })
	Eventually(t, formTimeout, "the format level", func() error {
		if status, err := c.Status(r.leader); err != nil || status.FormatLevel <= 1 {
			return fmt.Errorf("it has not been raised (%v)", err)
		}
		return nil
	})
	r.engines = startSlowEngines(t, r.leader, w.transfers, isMixed)
	w.submit(r)

	// A command may wait for one deadline, and run for another.
	client, deadline := newClient(t, r.leader), time.Now().Add(100*time.Second)
	var events []eventView
	for i := range r.commands {
		var event eventView
		for {
			event, _, _ = client.event(strconv.Itoa(i))
			if !slices.Contains([]string{"", "pending", "running"}, event.Status) || time.Now().After(deadline) {
				break
			}
			time.Sleep(500 * time.Millisecond)
		}
		events = append(events, event)
	}
	for i, command := range r.commands {
		results = append(results, commandResult{
			isRight: command.isRight(events[i]), mayFail: w.hasLongCommands && !command.source.hasPlugin,
		})
	}
	return results
}

// awaitSuspect waits until the status reports a suspect worker.
func (r *workloadRun) awaitSuspect() error {
	return Poll(2*time.Minute, func() error {
		if !r.reports(problem.WorkerSuspect) {
			time.Sleep(time.Second) // It takes a minute, so faster polling only costs CPU time.
			return errors.New("no worker is suspect")
		}
		return nil
	})
}

// reports returns whether the status has a problem of the given type.
func (r *workloadRun) reports(typ *problem.Type) bool {
	var status struct{ Problems []struct{ Code string } }
	if err := r.cluster.get(r.leader, "/admin/status?problems=detailed", &status); err != nil {
		r.t.Fatal(err)
	}
	return slices.ContainsFunc(status.Problems, func(p struct{ Code string }) bool { return p.Code == typ.Code })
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

// copy submits a copy that should succeed.
func (r *workloadRun) copy(source, dest int, tokens []int64) {
	r.copyTo(source, r.engines[dest].Instance(), tokens, func(event eventView) bool {
		return event.Status == "done" && r.engines[dest].hasReceived(tokens)
	})
}

func (r *workloadRun) copyTo(source int, dest string, tokens []int64, isRight func(eventView) bool) {
	r.submit("/move", map[string]any{
		"old_position": []string{r.engines[source].Instance(), simworker.LocalCPU},
		"new_position": []string{dest, simworker.LocalCPU},
		"tokens":       tokens, "should_copy": true,
	}, submittedCommand{r.engines[source], isRight})
}

func (r *workloadRun) clear(engine int, isRight func(eventView) bool) {
	r.submit("/clear", map[string]any{"instance_id": r.engines[engine].Instance(), "location": simworker.LocalCPU},
		submittedCommand{r.engines[engine], isRight})
}

func (r *workloadRun) submit(path string, body map[string]any, command submittedCommand) {
	r.prepare()
	body["event_id"] = strconv.Itoa(len(r.commands))
	r.commands = append(r.commands, command)
	r.cluster.mustPost(r.leader, http.StatusAccepted, path+"?wait=false", body)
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
