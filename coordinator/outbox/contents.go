package outbox

import (
	"time"

	"github.com/kvctrl/kvctrl/coordinator"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// contentsStay is how long a generation of contents stays the youngest at least. If more come in that time
// than it has room for, the rest is left out: it would only drive out what nobody has asked for yet.
const contentsStay = 5 * time.Second

// TokenIDFilter returns what tells whether to read the content of a chunk out of a request's body. It is nil if none is
// wanted now: contents are useful but not needed, and many times as large as the rest, so events come first
// when the queue grows.
func (o *Outbox) TokenIDFilter() func(hash []byte) bool {
	d := o.opts.Directory
	if o.opts.TokenMemory <= 0 || !o.hasRoomForContents() {
		return nil
	}
	needed := func(hash []byte) bool { return !d.Young(hash) }
	if d.KnowsLevel4() {
		needed = d.Prefixes().Needs
	}
	read := map[string]bool{} // a server reports a chunk once for each tier
	return func(hash []byte) bool {
		if read[string(hash)] || !needed(hash) {
			return false
		}
		read[string(hash)] = true
		return true
	}
}

// hasRoomForContents reports whether the queue and, below format level 4, the younger generation take more token IDs.
func (o *Outbox) hasRoomForContents() bool {
	queued := o.Stats().Bytes
	if o.opts.Directory.KnowsLevel4() {
		return queued <= o.opts.MaxBytes/2
	}
	_, bytes := o.opts.Directory.ContentSpace()
	return queued <= o.opts.MaxBytes/8 && (!o.stays() || bytes+queued < o.opts.TokenMemory/2)
}

// stays reports whether it is too early for the next generation.
func (o *Outbox) stays() bool {
	generation, _ := o.opts.Directory.ContentSpace()
	o.mu.Lock()
	defer o.mu.Unlock()
	if generation != o.generation {
		o.generation, o.began = generation, time.Now()
	}
	return time.Since(o.began) < contentsStay
}

// encode makes an entry of the parts.
func (o *Outbox) encode(parts []part) []byte {
	batches, ends := make([]directory.Batch, len(parts)), map[string]int64{}
	for i, p := range parts {
		batches[i] = p.Batch
		for _, read := range p.read {
			ends[read.Source] = read.Next
		}
	}
	var read []directory.Position
	for source, next := range ends {
		read = append(read, directory.Position{Source: source, Next: next})
	}
	memory := o.opts.TokenMemory
	if o.stays() {
		memory = 0
	}
	return coordinator.EncodeReportsAt(o.opts.Directory, time.Now(), memory, batches, read...)
}
