package admission

import (
	"context"
	"runtime"
)

// Decoders is a semaphore for the CPU work on new commands, which they get in order of arrival.
type Decoders struct{ slots chan struct{} }

// NewDecoders returns a semaphore that leaves half of the cores to other work.
func NewDecoders() *Decoders {
	cores := min(runtime.NumCPU(), runtime.GOMAXPROCS(0)) // A replica that serves MP servers raises GOMAXPROCS.
	return &Decoders{slots: make(chan struct{}, max(cores/2, 1))}
}

// Acquire waits for a slot, or returns the error of ctx. Its holder must not wait for anything but the CPU.
func (d *Decoders) Acquire(ctx context.Context) error {
	select {
	case d.slots <- struct{}{}:
		return nil
	default:
	}
	select {
	case d.slots <- struct{}{}:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Release frees a slot.
func (d *Decoders) Release() { <-d.slots }

// Yield lets everything that is ready run before the holder of a slot, because Go's scheduler has no priorities.
// Meanwhile, other commands wait for the slot instead of in the run queue.
func Yield() { runtime.Gosched() }
