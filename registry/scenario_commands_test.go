package registry

import (
	"encoding/binary"
	"fmt"
	"strings"
)

// commands implements the commands of the scenario files that TestScenarios runs. Each returns its output. Times are in
// seconds.
var commands = map[string]func(*interpreter, *arguments) string{
	// Setting the time of the following commands.
	"at": func(in *interpreter, args *arguments) string {
		in.now = Micros(args.parseInt(args.next())) * second
		return ""
	},
	"after": func(in *interpreter, args *arguments) string {
		in.now += Micros(args.parseInt(args.next())) * second
		return ""
	},

	"pass": func(in *interpreter, args *arguments) string { // with a liveness report every minute
		for left := Micros(args.parseInt(args.next())) * second; left > 0; left -= MaxTick {
			in.now += min(left, MaxTick)
			in.reg.ApplyLivenessReport(LivenessReport{At: in.now})
		}
		return ""
	},

	// Limits. This resets the registry, so it must be the first command.
	"options": func(in *interpreter, args *arguments) string {
		in.opts.MaxEvents = int(args.number("max-events", 0))
		in.opts.MaxOpenEvents = int(args.number("max-open-events", 0))
		in.opts.MaxSessions = int(args.number("max-sessions", 0))
		in.opts.MaxWorkers = int(args.number("max-workers", 0))
		in.opts.MaxRanks = int(args.number("max-ranks", 0))
		in.opts.MaxLocations = int(args.number("max-locations", 0))
		in.opts.MaxSyncEvicts = int(args.number("max-sync-evicts", 0))
		in.opts.ConfirmWithin = Micros(args.number("confirm-within", 0)) * second
		in.opts.SyncThreshold = float64(args.number("sync-threshold-percent", 0)) / 100
		in.reg = New(in.opts)
		return ""
	},

	"level": func(in *interpreter, args *arguments) string {
		in.reg.RaiseLevel(int(args.parseInt(args.next())))
		return ""
	},

	// Workers.
	"register":  func(in *interpreter, args *arguments) string { return in.register(args, false) },
	"heartbeat": func(in *interpreter, args *arguments) string { return in.register(args, true) },
	"deregister": func(in *interpreter, args *arguments) string {
		if !in.reg.Deregister(args.worker(args.next()), in.receivedAt(args)) {
			return "unknown"
		}
		return ""
	},
	"lease": func(in *interpreter, args *arguments) string { // applies a liveness report
		l := LivenessReport{At: in.now, Expired: args.workers("expired")}
		l.SuspectAfter = Micros(args.number("suspect-after", 0)) * second
		l.SyncTimeout = Micros(args.number("sync-timeout", 0)) * second
		for _, ref := range args.workers("heard") {
			l.LastSeen = append(l.LastSeen, LastSeen{WorkerRef: ref, Any: in.now})
		}
		for _, ref := range args.workers("beat") {
			l.LastSeen = append(l.LastSeen, LastSeen{WorkerRef: ref, Any: in.now, Heartbeat: in.now})
		}
		in.reg.ApplyLivenessReport(l)
		return ""
	},

	// Cache events, with + for admits and - for evicts: ops WORKER LOCATION [seq=N] [by=SESSION] [ago=SECONDS] +1..3 -2
	"ops": func(in *interpreter, args *arguments) string {
		o := Ops{Stream: args.stream(), At: in.receivedAt(args), Continues: args.flag("continues")}
		copy(o.Session[:], args.named["by"])
		_, o.Numbered = args.named["seq"]
		o.First = args.number("seq", 0)
		for len(args.positional) > 0 {
			word := args.next()
			for _, k := range args.keyRange(word[1:]) {
				if n := len(o.Keys); word[0] == '-' {
					for len(o.Evict) <= n/8 {
						o.Evict = append(o.Evict, 0)
					}
					o.Evict[n/8] |= 1 << (n % 8)
				}
				o.Keys = append(o.Keys, k)
			}
		}
		res := in.reg.ApplyOps(o)
		switch {
		case res.Unknown:
			return "unknown worker"
		case res.Rejected != "":
			return "refused: " + res.Rejected
		}
		var out []string
		if res.Late > 0 {
			out = append(out, fmt.Sprintf("%d late", res.Late))
		}
		if res.Gap {
			out = append(out, "gap")
		}
		return strings.Join(out, ", ")
	},

	// Full syncs.
	"sync-start": func(in *interpreter, args *arguments) string {
		s := SyncStart{Stream: args.stream(), SyncID: args.named["id"], BatchCount: args.number("batches", 1),
			TotalKeys: args.number("keys", 0), At: in.receivedAt(args)}
		if res := in.reg.SyncStart(s); !res.Accepted {
			return "refused: " + res.Reason
		}
		return ""
	},
	"sync-batch": func(in *interpreter, args *arguments) string {
		b := SyncBatch{Stream: args.stream(), SyncID: args.named["id"], BatchID: args.number("batch", 0), At: in.now}
		b.Keys = args.keys()
		return formatSyncResult(in.reg.SyncBatch(b))
	},
	"sync-end": func(in *interpreter, args *arguments) string {
		return formatSyncResult(in.reg.SyncEnd(SyncEnd{Stream: args.stream(), SyncID: args.named["id"], At: in.now}))
	},
	"sync-status": func(in *interpreter, args *arguments) string {
		s := in.reg.SyncStatus(args.worker(args.next()), args.named["id"], in.now)
		return fmt.Sprintf("complete=%v exit=%v progress=%.2f missing=%v", s.Complete, s.CanExitFreeze, s.Progress,
			s.MissingBatches)
	},
	"wanted": func(in *interpreter, args *arguments) string {
		owed, ok := in.reg.SyncWanted(args.worker(args.next()))
		switch {
		case !ok:
			return "no"
		case owed.Failures > 0:
			return fmt.Sprintf("%s, %d failed, last at %d", owed.Reason, owed.Failures, owed.FailedAt/second)
		}
		return owed.Reason
	},

	// Operators' commands, which the registry calls events.
	"event-create": func(in *interpreter, args *arguments) string {
		c := EventCreate{ID: args.next(), Kind: CommandKind(args.next()), Dest: args.target("dest"),
			Term: uint64(args.number("term", 0)), At: in.now}
		binary.BigEndian.PutUint64(c.Fingerprint[:], uint64(args.number("fingerprint", 0)))
		switch res := in.reg.CreateEvent(c); {
		case res.Rejected != "":
			return "refused: " + res.Rejected
		case res.Conflict:
			return "conflict with " + formatEvent(res.Event)
		case res.Existing:
			return "there is " + formatEvent(res.Event)
		}
		return ""
	},
	"event-run": func(in *interpreter, args *arguments) string {
		return formatError(in.reg.RunEvent(EventRun{ID: args.next(), Term: uint64(args.number("term", 0)),
			Workers: args.workers("workers"), At: in.now}))
	},
	"event-finish": func(in *interpreter, args *arguments) string {
		f := EventFinish{ID: args.next(), State: EventState(args.next()), Term: uint64(args.number("term", 0)),
			NumTokens: args.number("tokens", 0), At: in.now}
		for _, ref := range args.workers("workers") {
			f.Workers = append(f.Workers, WorkerOutcome{WorkerRef: ref, State: f.State, NumTokens: f.NumTokens})
		}
		if _, ok := args.named["confirm"]; ok {
			f.Confirm = &Confirmation{Key: Key(args.number("confirm", 0))}
			for rank := range strings.SplitSeq(args.named["ranks"], ",") {
				f.Confirm.Ranks = append(f.Confirm.Ranks, args.parseInt(rank))
			}
		}
		return formatError(in.reg.FinishEvent(f))
	},
	"event": func(in *interpreter, args *arguments) string {
		e, ok := in.reg.Event(args.next())
		if !ok {
			return "unknown"
		}
		return formatEvent(e)
	},
	"events": func(in *interpreter, args *arguments) string {
		var b strings.Builder
		for _, e := range in.reg.Events(EventFilter{}, int(args.number("limit", 0))) {
			fmt.Fprintln(&b, formatEvent(e))
		}
		return b.String()
	},
	"term": func(in *interpreter, args *arguments) string {
		interrupted := in.reg.BeginTerm(TermBegin{Term: uint64(args.parseInt(args.next())), Node: args.named["node"],
			At: in.now})
		if len(interrupted) > 0 {
			return "interrupted " + strings.Join(interrupted, " ")
		}
		return ""
	},

	// Replicas.
	"member": func(in *interpreter, args *arguments) string {
		in.reg.SetMember(Member{NodeID: args.next(), PeerAddr: args.named["peer"], URL: args.named["url"],
			Voter: args.flag("voter")})
		return ""
	},
	"remove-member": func(in *interpreter, args *arguments) string {
		in.reg.RemoveMember(args.next())
		return ""
	},
	"members": func(in *interpreter, args *arguments) string {
		var b strings.Builder
		for _, m := range in.reg.Members() {
			fmt.Fprint(&b, m.NodeID, " ", m.PeerAddr, " ", m.URL)
			if m.Voter {
				b.WriteString(" voter")
			}
			b.WriteString("\n")
		}
		return b.String()
	},
	"batch": func(in *interpreter, args *arguments) string {
		var id SessionID
		copy(id[:], args.next())
		if !in.reg.AcceptBatch(id, uint64(args.parseInt(args.next()))) {
			return "applied before"
		}
		return "new"
	},

	// Queries.
	"lookup": func(in *interpreter, args *arguments) string {
		var b strings.Builder
		for _, h := range lookup(in.reg, args.named["instance"], args.keys()) {
			fmt.Fprintf(&b, "%s %s %d", h.Instance, shortLocation(h.Location), h.Chunks)
			if h.Suspect {
				b.WriteString(" suspect")
			}
			if h.Lossy {
				b.WriteString(" lossy")
			}
			b.WriteByte('\n')
		}
		if b.Len() == 0 {
			return "nobody"
		}
		return b.String()
	},
	"p2p": func(in *interpreter, args *arguments) string {
		asker := args.worker(args.next())
		hit, ok := in.reg.P2PLookup(asker, args.keys())
		if !ok {
			return "nobody"
		}
		return fmt.Sprintf("%s %s %d at %s", hit.Instance, shortLocation(hit.Location), hit.Chunks, hit.PeerInitURL)
	},
	"holders": func(in *interpreter, args *arguments) string {
		var b strings.Builder
		for _, k := range args.keys() {
			fmt.Fprintf(&b, "%d:", k)
			for _, ref := range in.reg.Holders(k) {
				fmt.Fprintf(&b, " %s %s", formatWorker(ref.WorkerRef), shortLocation(ref.Location))
			}
			b.WriteByte('\n')
		}
		return b.String()
	},
	"workers": func(in *interpreter, args *arguments) string {
		var b strings.Builder
		instance := ""
		if len(args.positional) > 0 {
			instance = args.next()
		}
		for _, i := range in.reg.Workers(instance) {
			peer := "-"
			if i.PeerInitURL != nil {
				peer = *i.PeerInitURL
			}
			failures := ""
			if i.SyncFailures > 0 {
				failures = fmt.Sprintf(" (%d failed, last at %d)", i.SyncFailures, i.SyncFailed/second)
			}
			address := fmt.Sprintf("%s:%d", i.IP, i.Port)
			if i.Unregistered {
				address = "unregistered"
			}
			fmt.Fprintf(&b, "%s %s peer %s, %s, heard at %d, sync %s%s, %d keys\n", formatWorker(i.WorkerRef), address,
				peer, i.Liveness, i.LastSeen/second, i.SyncState, failures, i.Keys)
			for _, l := range i.Locations {
				fmt.Fprintf(&b, "  %s: %d keys", shortLocation(l.Location), l.Keys)
				if l.Numbered {
					fmt.Fprintf(&b, ", next %d", l.NextSeq)
				}
				if l.Gaps > 0 {
					fmt.Fprintf(&b, ", %d gaps", l.Gaps)
				}
				if l.Lossy {
					b.WriteString(", lossy")
				}
				b.WriteByte('\n')
			}
		}
		return b.String()
	},
	"instance-by-ip": func(in *interpreter, args *arguments) string {
		instance, ok := in.reg.InstanceByIP(args.next())
		if !ok {
			return "nobody"
		}
		return instance
	},
	"totals": func(in *interpreter, args *arguments) string {
		t := in.reg.Totals()
		late := ""
		if t.Late > 0 {
			late = fmt.Sprintf("%d late, ", t.Late)
		}
		unrepaired, awaited := "", ""
		if t.UnrepairedWorkers > 0 {
			unrepaired = fmt.Sprintf(", %d unrepaired", t.UnrepairedWorkers)
		}
		if t.AwaitedMoves > 0 {
			awaited = fmt.Sprintf(", %d awaited", t.AwaitedMoves)
		}
		return fmt.Sprintf("%d instances, %d workers (%d suspect, %d wanted%s, %d syncing, %d synced), %d keys, %d "+
			"gaps, %s%d lossy, %d batches missing, progress %.2f, %d events (%d open%s), %d sessions",
			t.Instances, t.Workers, t.SuspectWorkers, t.WantedWorkers, unrepaired, t.SyncingWorkers, t.SyncedWorkers,
			t.Keys, t.Gaps,
			late, t.LossyStreams, t.MissingBatches, t.SyncProgress, t.Events, t.OpenEvents, awaited, t.Sessions)
	},

	// Digests: "mark NAME" saves the current digest, and "is NAME" compares the current one with it.
	"mark": func(in *interpreter, args *arguments) string {
		in.marked[args.next()] = in.reg.Digest()
		return ""
	},
	"is": func(in *interpreter, args *arguments) string {
		if in.marked[args.next()] == in.reg.Digest() {
			return "the same"
		}
		return "another"
	},
}

func (in *interpreter) register(args *arguments, byHeartbeat bool) string {
	r := Registration{WorkerRef: args.worker(args.next()), IP: "10.0.0.1", Port: args.number("port", 1),
		At: in.receivedAt(args), ByHeartbeat: byHeartbeat}
	if ip, ok := args.named["ip"]; ok {
		r.IP = ip
	}
	if peer, ok := args.named["peer"]; ok {
		r.PeerInitURL = &peer
	}
	switch res := in.reg.Register(r); {
	case res.Rejected != "":
		return "refused: " + res.Rejected
	case res.Known && !byHeartbeat:
		return "known"
	case !res.Known && byHeartbeat:
		return "unknown"
	}
	return ""
}

// receivedAt returns a message's timestamp: the current time, minus the argument ago=SECONDS.
func (in *interpreter) receivedAt(args *arguments) Micros {
	return in.now - Micros(args.number("ago", 0))*second
}

func formatSyncResult(res SyncResult) string {
	switch {
	case res.Complete:
		return "complete"
	case res.Ignored:
		return "ignored"
	}
	return ""
}

func formatError(err error) string {
	if err == nil {
		return ""
	}
	return "refused: " + err.Error()
}

func formatEvent(e Event) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s %s %s", e.ID, e.Kind, e.State)
	if e.NumTokens > 0 {
		fmt.Fprintf(&b, " tokens=%d", e.NumTokens)
	}
	for _, w := range e.Workers {
		fmt.Fprintf(&b, " [%s %s]", formatWorker(w.WorkerRef), w.State)
	}
	if e.Confirmed != "" {
		fmt.Fprintf(&b, " %s", e.Confirmed)
	}
	if e.Detail != "" {
		fmt.Fprintf(&b, " (%s)", e.Detail)
	}
	return b.String()
}
