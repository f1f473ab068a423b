package directory

import "slices"

// Limits of pending uploads. They are part of the state machine's rules.
const (
	MaxPinUploads     = 64
	MaxPinUploadBytes = 64 << 20 // of all pending uploads together
)

// PinUpload collects the hashes of a request that is too large for one log entry. An upload protects nothing: only the
// request's final entry takes effect, which keeps the request atomic.
type PinUpload struct {
	ID    uint64
	Until int64  // Unix seconds at which an abandoned upload is discarded
	Data  []byte // only appended to, so a capture can share the array
}

// PinPayload is the variable-length part of a request: the data of an upload, if any, followed by Inline.
type PinPayload struct {
	Upload   uint64 // ID of the upload
	Uploaded int64  // length of the upload's data; 0 if the request has no upload
	Inline   []byte
}

// UploadPinData appends part.Data to the upload with part.ID, which must have exactly offset bytes so far. A part that
// was already appended changes nothing. The status is PinOK, PinStale if earlier parts are missing, or PinFull.
func (d *Directory) UploadPinData(part PinUpload, offset int64) PinStatus {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.pinTable
	upload, total := PinUpload{ID: part.ID, Until: part.Until}, len(part.Data)
	for _, u := range t.uploads {
		total += len(u.Data)
		if u.ID == part.ID {
			upload = u
		}
	}
	switch have := int64(len(upload.Data)); {
	case offset < have:
		return PinOK
	case offset > have:
		return PinStale
	case total > MaxPinUploadBytes, have == 0 && len(t.uploads) >= MaxPinUploads:
		return PinFull
	}
	upload.Data = append(upload.Data, part.Data...)
	t.dropUploads(func(u PinUpload) bool { return u.ID == part.ID })
	t.uploads = append(t.uploads, upload)
	return PinOK
}

// takePayload returns a copy of a request's payload and removes its upload. It reports false if the upload is missing
// or incomplete.
func (t *pinTable) takePayload(p PinPayload) (data []byte, ok bool) {
	if p.Uploaded == 0 {
		return slices.Clone(p.Inline), true
	}
	matches := func(u PinUpload) bool { return u.ID == p.Upload }
	i := slices.IndexFunc(t.uploads, matches)
	if i < 0 {
		return nil, false
	}
	uploaded := t.uploads[i].Data
	t.dropUploads(matches)
	return slices.Concat(uploaded, p.Inline), int64(len(uploaded)) == p.Uploaded
}

func (t *pinTable) dropUploads(drop func(PinUpload) bool) {
	t.uploads = slices.DeleteFunc(slices.Clone(t.uploads), drop)
}
