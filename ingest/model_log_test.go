package ingest

import (
	"fmt"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/registry"
)

// This file contains the replicated log of TestModel.

// applyToModel applies a decoded entry, or one record of a batch, to the reference model.
func (sim *simulation) applyToModel(value any) {
	switch v := value.(type) {
	case fsm.WorkerBatch:
		if !sim.model.AcceptBatch(v.Session, v.Number) {
			return
		}
		for _, record := range v.Records {
			if ops, ok := record.(registry.Ops); ok {
				ops.Session = v.Session // encoded once per batch
				record = ops
			}
			sim.applyToModel(record)
		}
	case registry.Registration:
		sim.model.Register(v)
	case fsm.Deregistration:
		sim.model.Deregister(v.WorkerRef, v.At)
	case registry.Ops:
		sim.model.ApplyOps(v)
	case registry.SyncStart:
		if got, want := int(v.BatchCount), len(sim.syncs[v.SyncID].batches); got != want {
			sim.t.Fatalf("sync %s: batch count in the log = %d, want %d", v.SyncID, got, want)
		}
		sim.model.SyncStart(v)
	case registry.SyncBatch:
		sim.model.SyncBatch(v)
	case registry.SyncEnd:
		sim.model.SyncEnd(v)
	case registry.LivenessReport:
		sim.model.ApplyLivenessReport(v)
	case fsm.RaiseLevel:
		sim.model.RaiseLevel(v.Level)
	case registry.TermBegin:
		sim.model.BeginTerm(v)
	case registry.EventCreate:
		sim.model.CreateEvent(v)
	case registry.EventRun:
		sim.model.RunEvent(v)
	case registry.EventFinish:
		sim.model.FinishEvent(v)
	default:
		sim.t.Fatalf("unexpected entry of type %T", value)
	}
}

// logEntry logs an entry in the syntax of testdata/scenarios, so that a failure can be turned into a scenario file.
func (sim *simulation) logEntry(index uint64, value any) {
	batch, ok := value.(fsm.WorkerBatch)
	if !ok {
		sim.t.Logf("%d: %T %+v", index, value, value)
		return
	}
	for _, r := range batch.Records {
		line := ""
		switch r := r.(type) {
		case registry.Registration:
			verb := "register"
			if r.ByHeartbeat {
				verb = "heartbeat"
			}
			line = fmt.Sprintf("%s %s ago=%s", verb, workerName(r.WorkerRef), age(r.At))
		case fsm.Deregistration:
			line = fmt.Sprintf("deregister %s ago=%s", workerName(r.WorkerRef), age(r.At))
		case registry.Ops:
			var ops strings.Builder
			for i, k := range r.Keys {
				sign := '+'
				if r.Evict.Has(i) {
					sign = '-'
				}
				fmt.Fprintf(&ops, " %c%d", sign, k)
			}
			line = fmt.Sprintf("ops %s %s seq=%d ago=%s%s", workerName(r.Stream.WorkerRef), r.Stream.Location, r.First,
				age(r.At), ops.String())
		case registry.SyncStart:
			line = fmt.Sprintf("sync-start %s %s id=%s batches=%d ago=%s", workerName(r.Stream.WorkerRef),
				r.Stream.Location, r.SyncID, r.BatchCount, age(r.At))
		case registry.SyncBatch:
			line = fmt.Sprintf("sync-batch %s %s id=%s batch=%d %v", workerName(r.Stream.WorkerRef), r.Stream.Location,
				r.SyncID, r.BatchID, r.Keys)
		case registry.SyncEnd:
			line = fmt.Sprintf("sync-end %s %s id=%s", workerName(r.Stream.WorkerRef), r.Stream.Location, r.SyncID)
		}
		sim.t.Logf("%d: by %x.%d: %s", index, batch.Session[:2], batch.Number, line)
	}
}

func workerName(w registry.WorkerRef) string { return fmt.Sprintf("%s/%d", w.Instance, w.Worker) }

func age(at registry.Micros) string {
	return (time.Duration(micros(time.Now())-at) * time.Microsecond).String()
}

// commit appends an entry to the log, and applies it to the leader and the reference model.
func (sim *simulation) commit(entry []byte) cluster.Applied {
	index := uint64(len(sim.log)) + 1
	sim.log = append(sim.log, &raft.Log{Index: index, Term: sim.term, Type: raft.LogCommand, Data: entry})
	decoded, err := fsm.Decode(entry)
	if err != nil {
		sim.t.Fatalf("entry %d: %v", index, err)
	}
	sim.logEntry(index, decoded.Value)
	sim.model.Cases["entries"]++
	sim.applyToModel(decoded.Value)
	sim.leader.catchUp(index - 1)
	result := sim.leader.fsm.ApplyBatch(sim.log[index-1:])[0]
	if index%8 == 0 { // Digests are expensive, so only some are compared.
		_, sim.digests[index] = sim.leader.fsm.Digest()
	}
	return cluster.Applied{Index: index, Result: result}
}
