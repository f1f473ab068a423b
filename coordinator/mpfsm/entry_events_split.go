package mpfsm

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// PartSize limits the size of the runs in one part of a batch, in bytes. PartSize, runCost and familySize are part
// of the format: a retried batch can reach a replica of another build, which must split it into the same parts.
const PartSize = 220_000

// Upper bounds for the encoded size of a value without its variable-length fields, in bytes.
const (
	batchCost   = 80
	runCost     = 24
	contentCost = 24
)

// EventsSize returns an upper bound for the encoded size of a batch, in bytes.
func EventsSize(b *directory.Batch) int {
	n := batchCost + len(b.Instance) + len(b.Backend)
	for _, f := range b.Families {
		n += familySize(&f)
	}
	for _, r := range b.Runs {
		n += runCost + len(r.Hashes)
	}
	for i := range b.Contents {
		n += contentSize(&b.Contents[i])
	}
	return n
}

// familySize returns an upper bound for the encoded size of a family, in bytes.
func familySize(f *chunks.Family) int { return 32 + len(f.Model) + len(f.Salt) + len(f.Tags) }

// contentSize returns an upper bound for the encoded size of a chunk's token IDs and parent, in bytes.
func contentSize(c *directory.ChunkTokens) int {
	return contentCost + len(c.Hash) + len(c.Parent) + len(c.Packed) + 4*len(c.Tokens)
}

// SplitBatch splits a batch into parts of at most about maxBytes each. maxBytes must be PartSize for a batch that
// belongs to a server's event stream.
//
// Only the runs determine the numbered parts, because another replica may receive the same batch without its token IDs.
// If the batch is split, its token IDs follow in additional parts that have no sequence number.
func SplitBatch(b directory.Batch, maxBytes int) []directory.Batch {
	if EventsSize(&b) <= maxBytes {
		return []directory.Batch{b}
	}
	header := b
	header.Families = nil
	header.Runs = nil
	header.Contents = nil
	parts := splitRuns(header, b.Families, b.Runs, maxBytes)
	header.Seq = 0
	header.Part = 0
	header.More = false
	return append(parts, splitContents(header, b.Contents, maxBytes)...)
}

// splitRuns distributes runs over consecutively numbered copies of header. Each part lists only the families of its own
// runs.
func splitRuns(header directory.Batch, families []chunks.Family, runs []chunks.Run, maxBytes int) []directory.Batch {
	var parts []directory.Batch
	part := header
	freeBytes := maxBytes
	indexInPart := map[int]int{} // index in families -> index in part.Families
	for _, run := range runs {
		family := &families[run.Family]
		for len(run.Hashes) > 0 {
			familyIndex, inPart := indexInPart[run.Family]
			overheadBytes := runCost
			if !inPart {
				overheadBytes += familySize(family)
			}
			hashBytes := min(len(run.Hashes), (freeBytes-overheadBytes)/family.Width*family.Width)
			if hashBytes <= 0 && len(part.Runs) > 0 { // The part is full, so start the next one.
				part.More = true
				parts = append(parts, part)
				nextNumber := part.Part + 1
				part = header
				freeBytes = maxBytes
				part.Part = nextNumber
				clear(indexInPart)
				continue
			}
			hashBytes = max(hashBytes, family.Width) // An empty part always takes one hash.
			if !inPart {
				familyIndex = len(part.Families)
				indexInPart[run.Family] = familyIndex
				part.Families = append(part.Families, *family)
			}
			piece := run
			piece.Family = familyIndex
			piece.Hashes = run.Hashes[:hashBytes:hashBytes]
			part.Runs = append(part.Runs, piece)
			run.Hashes = run.Hashes[hashBytes:]
			freeBytes -= overheadBytes + hashBytes
		}
	}
	return append(parts, part)
}

// splitContents distributes the token IDs of chunks over copies of header. It drops a chunk that exceeds maxBytes on
// its own.
func splitContents(header directory.Batch, contents []directory.ChunkTokens, maxBytes int) []directory.Batch {
	var parts []directory.Batch
	freeBytes := 0
	for _, content := range contents {
		size := contentSize(&content)
		if size > maxBytes {
			continue
		}
		if size > freeBytes {
			parts = append(parts, header)
			freeBytes = maxBytes
		}
		last := &parts[len(parts)-1]
		last.Contents = append(last.Contents, content)
		freeBytes -= size
	}
	return parts
}
