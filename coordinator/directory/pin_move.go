package directory

import (
	"bytes"
	"slices"
)

// This file lets a named pin follow a conversation from prompt to prompt, which needs format level 5.

// SkippablePinChunks returns how many leading hashes a request for a named pin may leave out, because the pin already
// has them. See PinRequest.Skipped.
func (d *Directory) SkippablePinChunks(id string, scope PinScope, hashes []byte, width int) int64 {
	o, found := lookup(d, &d.pinTable.objects, pinKey{salt: scope.Salt, id: id})
	if !found || *o.Scope != scope || o.Source != nil {
		return 0
	}
	common := commonPinChunks(&o, &PinObject{Hashes: hashes, Width: width}, 0)
	return int64(max(common-1, 0)) // The request keeps the last common hash; see restoreSkippedHashes.
}

// restoreSkippedHashes prepends the hashes that a request has left out to its payload. The payload's first hash covers
// all chunks before it, so it proves that the pin still has them. The result is false if the pin has changed or ended.
func (t *pinTable) restoreSkippedHashes(r *PinRequest, payload []byte) (full []byte, ok bool) {
	if r.Skipped == 0 {
		return payload, true
	}
	o := t.objectFor(r)
	if o == nil || r.Skipped >= int64(o.numChunks()) || !bytes.Equal(o.hash(int(r.Skipped)), payload[:r.Width]) {
		return nil, false
	}
	return slices.Concat(o.Hashes[:int(r.Skipped)*o.Width], payload), true
}

// isForPromptOf reports whether a request is for the prompt that owns an object.
func (r *PinRequest) isForPromptOf(o *PinObject) bool {
	return *o.Scope == r.Scope && o.Prompt == r.Prompt
}

// mayMove reports whether a request for another prompt may take over the pin with its ID. Without Replace, the new
// prompt must contain all chunks of the pin, so that a client that reuses an ID by mistake unpins nothing.
func (t *pinTable) mayMove(o *PinObject, r *PinRequest, hashes []byte) bool {
	if !t.level5 || o.Kind != PinNamed || r.SingleUse {
		return false
	}
	if r.Replace {
		return true
	}
	return *o.Scope == r.Scope && bytes.HasPrefix(hashes, o.Hashes)
}

// movedPin returns a named pin with the prompt of a request. It keeps its age and its TTL. The caller holds d.mu.
func (d *Directory) movedPin(old *PinObject, r *PinRequest, payload []byte) PinObject {
	o := d.newPinObject(r, payload, old.Created)
	o.CreatedAt = old.CreatedAt
	o.Until = old.Until
	o.Renew = old.Renew
	return o
}
