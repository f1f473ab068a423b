package coordinator

import (
	"github.com/kvctrl/kvctrl/coordinator/chunks"
	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// PartSize is what the runs of a part of a batch may take. It belongs to the formats, like runCost
// and familySize: a batch that one replica has begun to commit may be repeated at another one, of
// another build, which must find the same parts.
const PartSize = 220_000

const (
	batchCost   = 80 // of a batch without names, at most
	runCost     = 24 // of a run without hashes
	contentCost = 24
)

// EventsSize returns how much a batch takes in an entry, at most.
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

func familySize(f *chunks.Family) int { return 32 + len(f.Model) + len(f.Salt) + len(f.Tags) }

func contentSize(c *directory.Content) int {
	return contentCost + len(c.Hash) + len(c.Parent) + len(c.Packed) + 4*len(c.Tokens)
}

// SplitBatch returns the batch in parts of at most about that many bytes; PartSize, if they get
// into a stream. Its runs alone decide where a part ends, since another replica may lack the
// contents. So contents for which there is no room follow without a place in the stream.
func SplitBatch(b directory.Batch, most int) []directory.Batch {
	if EventsSize(&b) <= most {
		return []directory.Batch{b}
	}
	head := b
	head.Families, head.Runs, head.Contents = nil, nil, nil
	parts := splitRuns(head, b.Families, b.Runs, most)
	head.Seq, head.Part, head.More = 0, 0, false
	return append(parts, splitContents(head, b.Contents, most)...)
}

// splitRuns returns parts that are like head. Each has only the families that it needs.
func splitRuns(head directory.Batch, families []chunks.Family, runs []chunks.Run, room int) (parts []directory.Batch) {
	part, left := head, room
	places := map[int]int{} // of the families in the part
	for _, r := range runs {
		f := &families[r.Family]
		for len(r.Hashes) > 0 {
			place, known := places[r.Family]
			cost := runCost
			if !known {
				cost += familySize(f)
			}
			n := min(len(r.Hashes), (left-cost)/f.Width*f.Width)
			if n <= 0 && len(part.Runs) > 0 {
				part.More = true
				parts = append(parts, part)
				next := part.Part + 1
				part, left = head, room
				part.Part = next
				clear(places)
				continue
			}
			n = max(n, f.Width)
			if !known {
				place = len(part.Families)
				places[r.Family], part.Families = place, append(part.Families, *f)
			}
			one := r
			one.Family, one.Hashes, r.Hashes = place, r.Hashes[:n:n], r.Hashes[n:]
			part.Runs = append(part.Runs, one)
			left -= cost + n
		}
	}
	return append(parts, part)
}

// splitContents returns parts that are like head, without what no part has room for.
func splitContents(head directory.Batch, all []directory.Content, room int) (parts []directory.Batch) {
	left := 0
	for _, c := range all {
		n := contentSize(&c)
		if n > room {
			continue
		}
		if n > left {
			parts, left = append(parts, head), room
		}
		last := &parts[len(parts)-1]
		last.Contents = append(last.Contents, c)
		left -= n
	}
	return parts
}
