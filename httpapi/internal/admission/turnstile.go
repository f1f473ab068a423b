package admission

import "runtime"

// Turnstile paces work that may wait for a client, and therefore must hold no slot. It lets one goroutine per core pass
// each time that the scheduler has run everything else, so a flood of them waits here instead of in the run queue.
type Turnstile struct{ turns chan struct{} }

// NewTurnstile returns a turnstile that is safe for concurrent use.
func NewTurnstile() Turnstile { return Turnstile{turns: make(chan struct{}, runtime.GOMAXPROCS(0))} }

// Pass waits for a turn. It needs no deadline, because those ahead of it wait only for the CPU.
func (t Turnstile) Pass() {
	t.turns <- struct{}{}
	Yield()
	<-t.turns
}
