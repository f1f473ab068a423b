package replica

import (
	"fmt"
	"time"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/telemetry/scrape"
)

// This file reports the clocks, disks and memory of the replicas.

// addVitalsProblems adds the problems of the replicas' clocks and disks.
func addVitalsProblems(nodes []cluster.NodeStatus, problems *Problems) {
	for _, n := range nodes {
		switch {
		case n.ClockSkewed && n.ClockOffsetMS != nil:
			skew := problem.ClockSkew.Newf("the clock of replica %s is %s cluster time",
				displayName(n), signedDuration(*n.ClockOffsetMS, "%s ahead of", "%s behind"))
			if len(nodes) == 1 {
				skew.Advice = "if the clock is wrong, correct it before you restart the replica; cluster time " +
					"follows it at a restart or an hour after the jump, and leases that are over by that clock then end"
			}
			problems.AddFinding(skew)
		case n.ClockJumpMS != 0:
			problems.AddFinding(problem.ClockJumped.Newf("the clock of replica %s recently jumped %s",
				displayName(n), signedDuration(n.ClockJumpMS, "forward by %s", "back by %s")))
		}
		if n.DiskSlow {
			detail := "replica " + displayName(n) + " has a slow disk"
			if n.LogWriteMS != nil {
				detail += fmt.Sprintf(": a log write takes %.0f ms", *n.LogWriteMS)
			}
			if n.Role == "leader" {
				detail += ", and all writes wait for it while it leads"
			}
			problems.AddFinding(problem.DiskSlow.New(detail))
		}
	}
}

// signedDuration formats the size of a number of milliseconds with the format for its sign.
func signedDuration(ms int64, positive, negative string) string {
	size := (time.Duration(ms) * time.Millisecond).Abs().Round(time.Second)
	if ms < 0 {
		return fmt.Sprintf(negative, size)
	}
	return fmt.Sprintf(positive, size)
}

// vitalsMetrics returns the metrics of this replica's clock, disk and memory.
func vitalsMetrics() []family {
	gauge := func(name, help string, value func(cluster.NodeStatus) (float64, bool)) family {
		return family{Name: name, Help: help, Kind: scrape.Gauge,
			Values: func(s *metricsSample, emit func(float64, ...string)) {
				for _, n := range s.node.Nodes {
					if v, known := value(n); known && n.NodeID == s.node.NodeID {
						emit(v)
					}
				}
			}}
	}
	return []family{
		scrape.One("kvctrl_memory_used_bytes",
			"Resident memory of this replica, including the index and excluding mapped files; 0 if unknown.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.memory.Used) }),
		scrape.One("kvctrl_memory_limit_bytes",
			"Memory limit of this replica's container or service, or else the machine's memory; 0 if unknown.",
			scrape.Gauge, func(s *metricsSample) float64 { return float64(s.memory.Limit) }),
		gauge("kvctrl_clock_offset_seconds",
			"How far this replica's wall clock is ahead of cluster time; absent until it has cluster time.",
			func(n cluster.NodeStatus) (float64, bool) {
				if n.ClockOffsetMS == nil {
					return 0, false
				}
				return float64(*n.ClockOffsetMS) / 1000, true
			}),
		gauge("kvctrl_clock_jump_seconds",
			"Size of the latest jump of this replica's wall clock in the last ten minutes, or 0.",
			func(n cluster.NodeStatus) (float64, bool) { return float64(n.ClockJumpMS) / 1000, true }),
		gauge("kvctrl_disk_slow", "1 if writes to this replica's Raft log are persistently slow, otherwise 0.",
			func(n cluster.NodeStatus) (float64, bool) { return scrape.Flag(n.DiskSlow), true }),
	}
}
