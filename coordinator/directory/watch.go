package directory

import "github.com/kvctrl/kvctrl/coordinator/chunks"

// Watch subscribes w to the changes of placements until Unwatch is called. A directory has at most one watcher: Watch
// returns false if another one is subscribed.
func (d *Directory) Watch(w *chunks.Watch) bool { return d.watch.CompareAndSwap(nil, w) }

// Unwatch ends the subscription that Watch began.
func (d *Directory) Unwatch() { d.watch.Store(nil) }

// NotifyWatcher wakes the watcher, if there is one. Call it after an entry has been applied.
func (d *Directory) NotifyWatcher() {
	if w := d.watch.Load(); w != nil {
		w.Wake()
	}
}
