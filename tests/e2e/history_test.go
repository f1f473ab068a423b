package e2e

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
)

// history records the clients' requests and responses for the linearizability checker. It is
// divided into independent parts: one for each register or command.
//
// It is safe for concurrent use.
type history struct {
	began time.Time

	mu    sync.Mutex
	parts map[string][]porcupine.Operation
}

func newHistory() *history {
	return &history{began: time.Now(), parts: map[string][]porcupine.Operation{}}
}

// now returns the time in the history, from the monotonic clock.
func (h *history) now() int64 { return int64(time.Since(h.began)) }

// never is the end time of an operation whose outcome is unknown: it may take effect at any
// time.
const never = math.MaxInt64

// add records an operation between two times returned by now.
func (h *history) add(part string, input, output any, call, end int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.parts[part] = append(h.parts[part], porcupine.Operation{Input: input, Output: output, Call: call, Return: end})
}

// names returns all parts.
func (h *history) names() []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	var names []string
	for name := range h.parts {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// check checks every part against the model, and returns the number of operations.
func (h *history) check(t *testing.T, model porcupine.Model) (operations int) {
	t.Helper()
	for _, name := range h.names() {
		operations += len(h.parts[name])
		part := dropRedundantReads(h.parts[name])
		switch porcupine.CheckOperationsTimeout(model, part, time.Minute) {
		case porcupine.Illegal:
			t.Errorf("%s is not linearizable:\n%s", name, formatHistory(part, model))
		case porcupine.Unknown:
			t.Errorf("%s: the linearizability check timed out after a minute:\n%s", name,
				formatHistory(part, model))
		}
	}
	return operations
}

// dropRedundantReads drops each read that adds no information: if another read within its
// interval returned the same value, both can be linearized at the same point. Otherwise there can be more
// concurrent reads than the checker can order, for example those that waited in a paused
// process.
func dropRedundantReads(part []porcupine.Operation) (out []porcupine.Operation) {
	for i, op := range part {
		redundant := false
		for j, other := range part {
			if i == j || !isRead(op) || !isRead(other) || op.Output != other.Output {
				continue
			}
			containsOther := op.Call <= other.Call && other.Return <= op.Return
			sameInterval := op.Call == other.Call && other.Return == op.Return
			if sameInterval && i < j {
				continue // Of several identical reads, keep the first.
			}
			redundant = redundant || containsOther
		}
		if !redundant {
			out = append(out, op)
		}
	}
	return out
}

func isRead(op porcupine.Operation) bool {
	switch op.Input.(type) {
	case registerRead, commandRead:
		return true
	}
	return false
}

// formatHistory prints a part, ordered by the time of the calls.
func formatHistory(part []porcupine.Operation, model porcupine.Model) (text string) {
	part = slices.Clone(part)
	slices.SortFunc(part, func(a, b porcupine.Operation) int { return int(a.Call - b.Call) })
	for _, op := range part {
		end := "never"
		if op.Return != never {
			end = fmt.Sprintf("%9.3fs", time.Duration(op.Return).Seconds())
		}
		text += fmt.Sprintf("  %9.3fs to %s  %s\n", time.Duration(op.Call).Seconds(), end,
			model.DescribeOperation(op.Input, op.Output))
	}
	return text
}

// A register is a prompt whose chunks one worker stores, first to last, and evicts, last to
// first. A lookup of the whole prompt returns the length of the prefix that is there. Each
// of the worker's operations changes this length by one, so the state of the register is
// the number of operations that have taken effect.
const registerChunks = 24

// registerValue returns the length of the prefix after n operations.
func registerValue(n int) int { return min(n, 2*registerChunks-n) }

// registerWrite is the n-th operation of the worker, from 1. Its outcome is never reported.
type registerWrite int

// registerRead is a lookup; its output is the length of the prefix. by is only for messages.
type registerRead struct{ by string }

var registerModel = porcupine.Model{
	Init: func() any { return 0 },
	Step: func(state, input, output any) (bool, any) {
		n := state.(int)
		switch in := input.(type) {
		case registerWrite:
			return int(in) == n+1, n + 1
		case registerRead:
			return output.(int) == registerValue(n), n
		}
		panic(fmt.Sprintf("bug: %T in a register's history", input))
	},
	DescribeOperation: func(input, output any) string {
		if w, ok := input.(registerWrite); ok {
			return fmt.Sprintf("worker's operation %d, leaves %d chunks", w, registerValue(int(w)))
		}
		return fmt.Sprintf("%s: %d chunks", input.(registerRead).by, output)
	},
}

// A command is an event in the log. While a client waits for it, it is created, sent and
// ended. A request for it returns one of these steps, and never an earlier one afterwards.
type (
	commandCreated struct{}
	commandSent    struct{}
	commandEnded   struct{} // output: the state it ended in
	commandRead    struct{ by string }
	commandState   = string
)

// commandAbsent is the result of a request for an event that is not in the log.
const commandAbsent commandState = "unknown"

func isTerminal(state commandState) bool {
	return slices.Contains([]commandState{"done", "partial", "failed", "timed_out", "interrupted"}, state)
}

var commandModel = porcupine.Model{
	Init: func() any { return commandAbsent },
	Step: func(state, input, output any) (bool, any) {
		now := state.(commandState)
		switch input.(type) {
		case commandCreated:
			return now == commandAbsent, "pending"
		case commandSent:
			return now == "pending", "running"
		case commandEnded:
			return now == "pending" || now == "running", output
		case commandRead:
			return output == now, now
		}
		panic(fmt.Sprintf("bug: %T in a command's history", input))
	},
	DescribeOperation: func(input, output any) string {
		switch in := input.(type) {
		case commandCreated:
			return "event created"
		case commandSent:
			return "sent to the worker"
		case commandEnded:
			return fmt.Sprintf("ended as %v", output)
		case commandRead:
			return fmt.Sprintf("%s: %v", in.by, output)
		}
		return fmt.Sprint(input, output)
	},
}

// TestHistory_Checker checks that the checker accepts correct histories and rejects wrong
// ones.
//
//test:tier gate
func TestHistory_Checker(t *testing.T) {
	type op = porcupine.Operation
	// The last two arguments of write, read and poll are the times of the call and of its return.
	// write is the worker's n-th operation on a register.
	write := func(n int, call, end int64) op { return op{Input: registerWrite(n), Call: call, Return: end} }
	// read is a lookup that finds the given number of chunks.
	read := func(chunks int, call, end int64) op {
		return op{Input: registerRead{by: "client"}, Output: chunks, Call: call, Return: end}
	}
	// allWrites stores every chunk of the register, and then evicts every chunk.
	allWrites := func() (ops []op) {
		for n := 1; n <= 2*registerChunks; n++ {
			ops = append(ops, write(n, int64(n), never))
		}
		return ops
	}
	// poll is a request for a command that returns the given state.
	poll := func(state string, call, end int64) op {
		return op{Input: commandRead{by: "client"}, Output: state, Call: call, Return: end}
	}
	// command is a command that is issued at time 10 and acknowledged as done at time end, followed by more operations.
	command := func(end int64, more ...op) []op {
		return append([]op{{Input: commandCreated{}, Call: 10, Return: end},
			{Input: commandSent{}, Call: 10, Return: end},
			{Input: commandEnded{}, Output: "done", Call: 10, Return: end}}, more...)
	}
	for _, tt := range []struct {
		name  string
		model porcupine.Model
		ops   []op
		want  bool // whether the history is linearizable
	}{
		{
			name:  "nothing written is seen",
			model: registerModel,
			ops:   []op{write(1, 1, never), read(0, 5, 6)},
			want:  true,
		},
		{
			name:  "seen at once",
			model: registerModel,
			ops:   []op{write(1, 1, never), read(1, 1, 2)},
			want:  true,
		},
		{
			name:  "seen before it was written",
			model: registerModel,
			ops:   []op{write(1, 5, never), read(1, 1, 2)},
		},
		{
			name:  "a later read sees less",
			model: registerModel,
			ops:   []op{write(1, 1, never), write(2, 2, never), read(2, 3, 4), read(1, 5, 6)},
		},
		{
			name:  "concurrent reads",
			model: registerModel,
			ops:   []op{write(1, 1, never), write(2, 2, never), read(2, 3, 8), read(1, 5, 6)},
			want:  true,
		},
		{
			name:  "more than was written",
			model: registerModel,
			ops:   []op{write(1, 1, never), read(2, 3, 4)},
		},
		{
			name:  "all stored, all evicted",
			model: registerModel,
			ops:   append(allWrites(), read(registerChunks, 100, 101), read(3, 102, 103), read(0, 104, 105)),
			want:  true,
		},
		{
			name:  "an evicted chunk is back",
			model: registerModel,
			ops:   append(allWrites(), read(registerChunks, 100, 101), read(3, 102, 103), read(4, 104, 105)),
		},
		{
			name:  "the same value twice, once stale",
			model: registerModel,
			ops:   []op{write(1, 1, never), write(2, 2, never), read(1, 1, 20), read(2, 3, 4), read(1, 5, 6)},
		},
		{
			name:  "a command's lifecycle",
			model: commandModel,
			ops: command(20, poll("unknown", 1, 2), poll("pending", 10, 12),
				poll("running", 13, 14), poll("done", 13, 15), poll("done", 25, 26)),
			want: true,
		},
		{
			name:  "acknowledged but still running",
			model: commandModel,
			ops:   command(20, poll("running", 21, 22)),
		},
		{
			name:  "acknowledged but missing",
			model: commandModel,
			ops:   command(20, poll("unknown", 21, 22)),
		},
		{
			name:  "known before it was sent",
			model: commandModel,
			ops:   command(20, poll("pending", 1, 2)),
		},
		{
			name:  "no response, long-running",
			model: commandModel,
			ops:   command(never, poll("running", 100, 200), poll("done", 300, 400)),
			want:  true,
		},
		{
			name:  "no response, conflicting outcomes",
			model: commandModel,
			ops:   command(never, poll("interrupted", 100, 200), poll("done", 300, 400)),
		},
		{
			name:  "ended twice",
			model: commandModel,
			ops:   command(never, poll("done", 100, 200), poll("running", 300, 400)),
		},
	} {
		t.Run(tt.name, func(t *testing.T) {
			for _, ops := range [][]op{tt.ops, dropRedundantReads(tt.ops)} {
				if got := porcupine.CheckOperations(tt.model, ops); got != tt.want {
					t.Errorf("linearizable: %v, want %v:\n%s", got, tt.want, formatHistory(ops, tt.model))
				}
			}
		})
	}
}
