package executor

import (
	"bytes"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/kvctrl/kvctrl/fsm"
	"github.com/kvctrl/kvctrl/internal/health/problem"
	"github.com/kvctrl/kvctrl/internal/health/timeouts"
	"github.com/kvctrl/kvctrl/internal/lmcache"
	"github.com/kvctrl/kvctrl/registry"
)

// This file records what the oracle needs to know about a moment of the run.

// indexView is what the index said about one rank's part of a move when the executor decided on it.
type indexView struct {
	prefix    int                      // the prompt's leading chunks in the source location
	isLossy   bool                     // of that location
	inMemory  map[*rank][]registry.Key // the prompt's chunks in the CPU caches of the source and the destination
	isChecked map[*rank]bool           // whether those caches had a known size, and no lost events
	onPeer    []registry.Key           // the prompt's chunks that the destination really held
}

// statusSample is what status said at the end of a command.
type statusSample struct {
	at    time.Time
	after *simCommand
	named map[string]bool // by engine: true for a problem, and false for a notice
}

// observeCommit records that a command proposes entries. The caller calls ended when the proposal has returned.
func (s *simulation) observeCommit(entries [][]byte) (ended func()) {
	s.mu.Lock()
	defer s.mu.Unlock()

	// Each entry contains its command's event ID, such as "#007", whose digits are the index in s.commands.
	_, number, _ := bytes.Cut(entries[0], []byte("#"))
	i, _ := strconv.Atoi(string(number[:3]))
	c := s.commands[i]
	began := time.Now()

	running := slices.IndexFunc(entries, func(entry []byte) bool { return fsm.Type(entry[0]) == fsm.TypeRunEvent })
	if running >= 0 {
		c.decided = began
		c.sharesCommit = running > 0 // Only "created" can precede "running".
		c.runEntries++
		s.observeDecision(c)
	}
	return func() { s.locked(func() { c.commits = append(c.commits, interval{began, time.Now()}) }) }
}

// observeDecision records the index from which the executor has decided what to send.
func (s *simulation) observeDecision(c *simCommand) {
	reg := s.log.Registry()
	if c.Kind != registry.CommandMove {
		return
	}
	c.views = map[*rank]indexView{}
	for i, source := range s.fleet.engines[c.Source.Instance].ranks {
		view := indexView{
			prefix: s.indexedPrefix(c, source), isLossy: s.isLossy(source, c.Source.Location),
			inMemory: map[*rank][]registry.Key{}, isChecked: map[*rank]bool{},
		}
		peer := s.fleet.engines[c.Dest.Instance].ranks[i]
		view.onPeer = without(c.keys, peer.lacks(cpu, c.keys))
		for _, r := range []*rank{source, peer} {
			view.inMemory[r] = slices.DeleteFunc(slices.Clone(c.keys), func(key registry.Key) bool {
				return !reg.Holds(r.stream(cpu), key)
			})
			view.isChecked[r] = reg.Capacity(r.stream(cpu)) > 0 && !s.isLossy(r, cpu)
		}
		c.views[source] = view
	}
}

func (r *rank) stream(location string) registry.StreamRef {
	return registry.StreamRef{WorkerRef: workerRef(r.engine.name, r.id), Location: location}
}

func (s *simulation) isLossy(r *rank, location string) bool {
	w, _ := s.log.Registry().Worker(workerRef(r.engine.name, r.id))
	return locationOf(w, location).Lossy
}

// indexedPrefix returns how many leading chunks of a command's prompt the index lists on a rank of its source.
func (s *simulation) indexedPrefix(c *simCommand, source *rank) (n int) {
	for n < len(c.keys) && s.log.Registry().Holds(source.stream(c.Source.Location), c.keys[n]) {
		n++
	}
	return n
}

// observeRequest links a request to its command, and records what the index said when the request arrived.
func (s *simulation) observeRequest(req *request) {
	if c := s.senderOf(req.msg); c != nil {
		s.commandOf[req] = c
		c.requests = append(c.requests, req)
		req.prompt = c.keys
		if c.Tokens != nil && req.pinName == digestOf(*c.Tokens) { // The tag must not set a command's pin apart.
			req.pinName = fmt.Sprint(c.keys, len(*c.Tokens))
		}
		req.indexed = s.indexedPrefix(c, req.rank)
		w, _ := s.log.Registry().Worker(workerRef(req.rank.engine.name, req.rank.id))
		req.looksEmpty = !w.Stores
	}
}

// senderOf returns the command that has sent a message, or nil for a health check. The command's number is in the event
// ID of a clear, and in the token at tagIndex of any other message.
func (s *simulation) senderOf(m lmcache.Message) *simCommand {
	var tokens []lmcache.Token
	switch m := m.(type) {
	case *lmcache.HealthWorkerMsg:
		return nil
	case *lmcache.ClearWorkerMsg:
		_, number, _ := strings.Cut(m.WorkerEventID, "#")
		i, _ := strconv.Atoi(number)
		return s.commands[i]
	case *lmcache.PinWorkerMsg:
		tokens = m.Tokens
	case *lmcache.CompressWorkerMsg:
		tokens = *m.Tokens
	case *lmcache.DecompressWorkerMsg:
		tokens = *m.Tokens
	case *lmcache.MoveWorkerMsg:
		tokens = *m.Tokens
	}
	i, _ := tokens[tagIndex].Int64()
	return s.commands[i]
}

// sampleStatus records which engines status would name for their timeouts, now that a command has ended.
func (s *simulation) sampleStatus(after *simCommand) {
	reg := s.log.Registry()
	sample := statusSample{at: time.Now(), after: after, named: map[string]bool{}}
	unanswered := timeouts.FindEngines(reg, time.Now())
	for name := range unanswered {
		w, _ := reg.Worker(workerRef(name, 0))
		if finding, ok := unanswered.Finding(problem.EngineTimeouts, name, w.Registered); ok {
			sample.named[name] = finding.Urgent
		}
	}
	s.statuses = append(s.statuses, sample)
}
