package fsm

import (
	"bytes"
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"

	"github.com/kvctrl/kvctrl/fsm/companion"
	"github.com/kvctrl/kvctrl/internal/encoding/codec"
	"github.com/kvctrl/kvctrl/registry"
)

// From format level 5 on, a local snapshot may leave a plane's bulk data in a store on the same disk, and refer to it
// from a companion file. The snapshot's first section then names that plane. A reader without access to the companion
// file skips the section, and gets the same state and digest.

// companionSectionSize is the size of the section that names the plane with a companion file.
const companionSectionSize = sectionHeaderSize + 1

// writeCompanion writes the companion file and its section, if the level, the sink and a plane allow it.
func (s *snapshot) writeCompanion(out *sectionWriter) error {
	sink, ok := out.w.(companion.Sink)
	if !ok || s.Level < registry.Level5 {
		return nil
	}
	for _, p := range s.planes {
		if write := p.UseCompanion(); write != nil {
			out.buf = append(out.buf, p.number)
			out.flush(sectionCompanion)
			return sink.WriteCompanion(write)
		}
	}
	return nil
}

// readLocally switches a source with a companion file to its local form, and returns the snapshot's directory. It
// returns "" for any other source.
func readLocally(source io.ReadCloser) string {
	if counting, ok := source.(raft.ReadCloserWrapper); ok {
		source = counting.WrappedReadCloser()
	}
	if local, ok := source.(companion.Source); ok {
		return local.ReadLocally()
	}
	return ""
}

// startCompanionLoad loads the companion file in the background, for the plane that payload names.
func (r *snapshotReader) startCompanionLoad(payload []byte) error {
	if r.localDir == "" {
		return nil
	}
	isFirstSection := r.parts == 1
	if isFirstSection && len(payload) == 1 {
		if i := planeIndex(r.opts.Planes, payload[0]); i >= 0 {
			loader := r.planes[i]
			r.companionLoad.Go(func() error { return loader.LoadCompanion(r.localDir) })
			return nil
		}
	}
	return fmt.Errorf("this build cannot load a companion file for plane %v", payload)
}

// Complete returns the self-contained form of a local snapshot that has a companion file, and the size of that form.
// file holds the snapshot's size bytes. openContent returns the data that the companion file refers to, which Complete
// appends to the plane's state. If the snapshot has no companion file, Complete returns a nil reader and does not call
// openContent.
func Complete(file io.ReaderAt, size int64, openContent func() (io.Reader, int64, error)) (io.Reader, int64, error) {
	const bodyStart = snapshotHeaderSize + companionSectionSize
	if size < bodyStart {
		return nil, 0, nil
	}
	head := make([]byte, bodyStart)
	if _, err := file.ReadAt(head, 0); err != nil {
		return nil, 0, err
	}
	if !bytes.HasPrefix(head, []byte(snapshotMagic)) || sectionType(head[snapshotHeaderSize]) != sectionCompanion {
		return nil, 0, nil
	}
	_, plane, err := openSection(head[snapshotHeaderSize:])
	if err != nil {
		return nil, 0, &SnapshotError{Section: 1, Offset: snapshotHeaderSize, Err: err}
	}
	bodyEnd, endPayload, err := findEndSection(file, bodyStart)
	if err != nil {
		return nil, 0, err
	}
	content, contentSize, err := openContent()
	if err != nil {
		return nil, 0, err
	}

	// The complete form omits the companion section, has the content as further plane sections, and therefore needs
	// a new end section.
	contentSections := (contentSize + contentPerSection - 1) / contentPerSection
	var end bytes.Buffer
	out := newSectionWriter(&end)
	writeCompleteEnd(out, endPayload, contentSections)
	added := &planeSections{plane: plane[0], content: content, left: contentSize, out: out}
	out.w = &added.pending

	header := bytes.NewReader(head[:snapshotHeaderSize])
	body := io.NewSectionReader(file, bodyStart, bodyEnd-bodyStart)
	const planeSectionOverhead = sectionHeaderSize + 1 // the header and the plane's number
	addedSize := contentSize + contentSections*planeSectionOverhead
	completeSize := header.Size() + body.Size() + addedSize + int64(end.Len())
	return io.MultiReader(header, body, added, &end), completeSize, nil
}

// writeCompleteEnd writes the end section of a snapshot's complete form. It differs from the local form's, whose
// payload is given, only in the number of sections.
func writeCompleteEnd(out *sectionWriter, localPayload []byte, contentSections int64) {
	var contents Contents
	var sections uint64
	contents.codeEndSection(&codec.Fields{In: &codec.Reader{Data: localPayload}}, &sections)
	sections += uint64(contentSections)
	sections-- // the companion section
	f := codec.Fields{Out: out.buf}
	contents.codeEndSection(&f, &sections)
	out.buf = f.Out
	out.flush(sectionEnd)
}

// findEndSection follows the section headers from the second section, which begins at offset, to the end section. It
// returns that section's offset and its verified payload.
func findEndSection(file io.ReaderAt, offset int64) (int64, []byte, error) {
	header := make([]byte, sectionHeaderSize)
	for number := 2; ; number++ {
		if _, err := file.ReadAt(header, offset); err != nil {
			return 0, nil, &SnapshotError{Section: number, Offset: offset, Err: err}
		}
		if sectionType(header[0]) != sectionEnd {
			offset += sectionHeaderSize + int64(sectionLength(header))
			continue
		}
		section := make([]byte, sectionHeaderSize+min(sectionLength(header), maxSection))
		_, readErr := file.ReadAt(section, offset)
		_, payload, err := openSection(section)
		if err != nil {
			return 0, nil, &SnapshotError{Section: number, Offset: offset, Err: errors.Join(readErr, err)}
		}
		return offset, payload, nil
	}
}

// contentPerSection is the number of bytes of a plane's state in each section of planeSections but the last.
const contentPerSection = targetSectionSize - 1

// planeSections is a reader that splits a known number of bytes of a plane's state into sections.
type planeSections struct {
	plane   uint8
	content io.Reader
	left    int64          // bytes of content that have not been read
	out     *sectionWriter // writes to pending
	pending bytes.Buffer
}

func (p *planeSections) Read(dst []byte) (int, error) {
	if p.pending.Len() == 0 && p.left > 0 {
		size := min(p.left, contentPerSection)
		p.out.buf = p.out.buf[:sectionHeaderSize+1+size]
		p.out.buf[sectionHeaderSize] = p.plane
		if _, err := io.ReadFull(p.content, p.out.buf[sectionHeaderSize+1:]); err != nil {
			return 0, fmt.Errorf("complete the snapshot: %w", err)
		}
		p.left -= size
		p.out.flush(sectionPlane)
	}
	return p.pending.Read(dst)
}
