package directory

import "slices"

// Limits of pending uploads. All replicas must use the same values.
const (
	// MaxPinUploads is the maximum number of pending uploads.
	MaxPinUploads = 64
	// MaxPinUploadBytes limits the total size of all pending uploads.
	MaxPinUploadBytes = 64 << 20
)

// PinUpload collects the hashes of a request that is too large for one log entry. An upload protects nothing: only the
// request's final entry takes effect, which keeps the request atomic.
type PinUpload struct {
	ID    uint64 // number by which PinPayload.Upload refers to the upload
	Until int64  // Unix seconds at which an abandoned upload is discarded
	Data  []byte // only appended to, so a capture can share the array
}

// PinPayload is the variable-length part of a request: the data of an upload, if any, followed by Inline.
type PinPayload struct {
	Upload   uint64 // ID of the upload
	Uploaded int64  // length of the upload's data; 0 if the request has no upload
	Inline   []byte // the rest of the payload, which the request's own entry carries
}

// UploadPinData appends part.Data to the upload with part.ID, which must have exactly offset bytes so far. A part that
// was already appended changes nothing. The status is PinOK, PinStale if earlier parts are missing, or PinFull.
func (d *Directory) UploadPinData(part PinUpload, offset int64) PinStatus {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := &d.pinTable
	upload := PinUpload{ID: part.ID, Until: part.Until}
	totalBytes := len(part.Data)
	for _, u := range t.uploads {
		totalBytes += len(u.Data)
		if u.ID == part.ID {
			upload = u
		}
	}
	received := int64(len(upload.Data))
	switch {
	case offset < received:
		return PinOK
	case offset > received:
		return PinStale
	case totalBytes > MaxPinUploadBytes, received == 0 && len(t.uploads) >= MaxPinUploads:
		return PinFull
	}
	upload.Data = append(upload.Data, part.Data...)
	t.dropUploads(func(u PinUpload) bool { return u.ID == part.ID })
	t.uploads = append(t.uploads, upload)
	return PinOK
}

// TakePinPayload is takePayload for an entry whose payload needs decoding.
func (d *Directory) TakePinPayload(p PinPayload) (data []byte, ok bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.pinTable.takePayload(p)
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

// dropUploads removes the pending uploads for which drop returns true. It copies the list, which a capture may share.
func (t *pinTable) dropUploads(drop func(PinUpload) bool) {
	t.uploads = slices.DeleteFunc(slices.Clone(t.uploads), drop)
}
