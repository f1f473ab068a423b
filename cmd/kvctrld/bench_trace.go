package main

import (
	"errors"
	"fmt"
	"os"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/internal/sim/replay"
)

func newBenchTrace() *cobra.Command {
	var b benched
	var m replay.Measurement
	var most int
	cmd := &cobra.Command{
		Use:   "trace FILE",
		Short: "replay a request trace and compare the cache hit rate of routing policies",
		Long: "Replays a request trace in Mooncake's format against simulated MP servers with limited memory, and " +
			"reports the token hit rate of four routing policies. Two policies send each request to the server that " +
			"would finish it first: one uses POST /query, and the other has perfect knowledge of all caches. The two " +
			"baselines are round robin (\"in turn\") and a hash of the first block.\n\n" +
			"With --restart-every, only POST /query is measured, during a rolling restart of the MP servers. --drain " +
			"and --warm drain each server before its restart and warm it afterwards. The trace runs in real time " +
			"during drains and warm-ups.",
		RunE: func(cmd *cobra.Command, args []string) error {
			err := configError(b.rest(), m.Validate())
			if err != nil {
				return err
			}
			requests, err := readTrace(args[0], most)
			if err != nil {
				return configError(err)
			}
			m.Addrs, m.Name = b.addrs, unusedName()
			m.Key, _ = ownToken("")
			return b.trace(cmd, &m, requests)
		},
	}
	f := cmd.Flags()
	f.StringSliceVar(&b.addrs, "addr", []string{"http://127.0.0.1:9300"},
		"comma-separated REST URLs of all replicas")
	f.IntSliceVar(&b.pids, "pid", nil,
		"comma-separated process IDs of local replicas; the output includes the CPU time that these processes use "+
			"per request")
	f.BoolVar(&b.json, "json", false, "print the results as JSON")
	f.IntVar(&m.Servers, "servers", 8, "number of MP servers, with one engine each")
	f.IntVar(&m.Capacity, "capacity", 4000,
		"L1 capacity of each server, in chunks of 256 tokens; L2 holds four times as many")
	f.Float64Var(&m.Compute, "compute", 20_000, "prefill speed of each engine, in tokens per second")
	f.Float64Var(&m.Speed, "speed", 20, "replay speed, as a multiple of real time")
	f.IntVar(&most, "requests", 0, "number of requests to replay from the start of the trace; 0 for all")
	f.IntVar(&m.Forgets, "restarts", 0,
		"number of router restarts during the trace; each restart clears the router's routing history")
	f.DurationVar(&m.Restarts.Every, "restart-every", 0,
		"interval between MP server restarts, in trace time; the servers restart one at a time, as in a rollout")
	f.BoolVar(&m.Restarts.Drain, "drain", false, "with --restart-every, drain each server before its restart")
	f.BoolVar(&m.MemoryOnly, "memory-only", false,
		"give the MP servers no L2, so that a restart loses their whole cache")
	f.BoolVar(&m.Restarts.Warm, "warm", false, "with --restart-every, warm each server after its restart")
	return cmd
}

// trace plays the requests, and prints how well each way has chosen.
func (b *benched) trace(cmd *cobra.Command, m *replay.Measurement, requests []replay.Request) (err error) {
	restarts := &m.Restarts
	var alone []*replay.Result
	if restarts.Every == 0 {
		if alone, err = m.Alone(cmd.Context(), requests); err != nil {
			return err
		}
	}
	if err := b.begin(); err != nil {
		return err
	}
	asked, slowest, err := m.Ask(cmd.Context(), requests)
	if err != nil {
		return err
	}
	cpu, err := b.cpu(uint64(len(requests)))
	if err != nil {
		cpu = 0 // one of them was killed meanwhile
	}
	var all []figures
	for _, r := range append([]*replay.Result{asked}, alone...) {
		wait := func(percent int) float64 { return r.Waits[len(r.Waits)*percent/100].Seconds() }
		var ofPerfect any
		if len(alone) > 0 {
			ofPerfect = share(r.Had, alone[0].Had)
		}
		f := figures{
			{"way", "POLICY", "%s", r.Way},
			{"had_percent", "HIT RATE %", "%.1f", share(r.Had, r.Tokens)}, // of all prompt tokens
			{"perfect_percent", "OF PERFECT %", "%.1f", ofPerfect},
			{"blind", "FAILED QUERIES", "%d", r.Blind},
			{"busiest_percent", "BUSIEST %", "%.0f", share(r.Busiest, r.Tokens)},
			{"wait_p50_s", "WAIT P50 S", "%.2f", wait(50)},
			{"wait_p90_s", "P90 S", "%.2f", wait(90)},
		}
		if r == asked { // the processor time is also that for what the servers report
			f = append(f, figure{"slowest_answer_ms", "", "", millis(slowest)},
				figure{"controller_cpu_us", "", "", known(cpu)})
		}
		if restarts.Every > 0 {
			f = append(f, figure{"restarted", "RESTARTED", "%d", restarts.Restarted},
				figure{"copied_bytes", "COPIED", "%d", restarts.Copied},
				figure{"longest_copying_s", "LONGEST S", "%.0f", restarts.Longest.Seconds()},
				figure{"failed_jobs", "FAILED JOBS", "%d", restarts.FailedJobs})
		}
		all = append(all, f)
	}
	return b.print(cmd, all, all...)
}

// readTrace returns the first requests of a trace, or all if most is 0.
func readTrace(file string, most int) ([]replay.Request, error) {
	from, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer from.Close()
	requests, err := replay.Read(from)
	if err == nil && len(requests) == 0 {
		err = errors.New("the trace has no requests")
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	if most > 0 && most < len(requests) {
		requests = requests[:most]
	}
	return requests, nil
}

func share(part, all int) float64 { return 100 * float64(part) / float64(max(all, 1)) }
