package directory

// MaxPositions is the maximum number of sources whose Position is stored. All replicas must use the same value.
const MaxPositions = 10_000

// Position is the read offset of an external source of events: a Kafka partition or a checkpoint import. It is stored
// with the same log entry as the events, so a restarted reader neither skips nor repeats events.
type Position struct {
	Source string // name of the source
	Next   int64  // offset of the next record to read
}

// AdvancePositions stores the read offsets of sources. An offset never decreases. If the new sources would exceed
// MaxPositions or MaxPositionBytes, AdvancePositions changes nothing and returns false.
func (d *Directory) AdvancePositions(positions []Position) bool {
	if len(positions) == 0 {
		return true
	}
	d.mu.Lock()
	defer d.mu.Unlock()

	newSources := map[string]bool{}
	newNameBytes := 0
	for _, position := range positions {
		if !d.positions.has(position.Source) && !newSources[position.Source] {
			newSources[position.Source] = true
			newNameBytes += position.nameBytes()
		}
	}
	tooMany := len(newSources) > 0 && d.positions.len()+len(newSources) > MaxPositions
	if tooMany || d.exceedsByteLimit(d.positions.nameBytes(), newNameBytes, MaxPositionBytes) {
		return false
	}

	for _, position := range positions {
		if stored, found := d.positions.get(position.Source); !found || stored.Next < position.Next {
			d.positions.set(position.Source, position)
		}
	}
	return true
}

// Position returns the offset of the next record to read from a source, or 0 if the source is unknown.
func (d *Directory) Position(source string) int64 {
	position, _ := lookup(d, &d.positions, source)
	return position.Next
}
