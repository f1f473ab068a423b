package history

import (
	"cmp"
	"slices"
	"time"
)

// recentMarks returns the distinct marks of the hour before now, oldest first, and at most MaxMarks of each
// kind. It reorders its argument.
func recentMarks(marks []Mark, now time.Time) []Mark {
	slices.SortFunc(marks, func(a, b Mark) int {
		return cmp.Or(cmp.Compare(a.Time, b.Time), cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Subject, b.Subject))
	})
	var recent []Mark
	seen := map[Mark]bool{}
	for _, m := range marks {
		key := m
		if m.Kind == MarkLeader {
			key.Time = 0 // Each replica sees an election at a slightly different time.
		}
		isInLastHour := m.Time > now.Add(-time.Hour).UnixMilli() && m.Time <= now.UnixMilli()
		if isInLastHour && !seen[key] {
			recent = append(recent, m)
		}
		seen[key] = true
	}
	return newestOfEachKind(recent)
}

// newestOfEachKind returns the last MaxMarks marks of each kind, in their original order.
func newestOfEachKind(marks []Mark) (newest []Mark) {
	remaining := map[string]int{}
	for _, m := range marks {
		remaining[m.Kind]++
	}
	for _, m := range marks {
		if remaining[m.Kind] <= MaxMarks {
			newest = append(newest, m)
		}
		remaining[m.Kind]--
	}
	return newest
}

// addMarks records the marks of a sample. The first leader that a replica sees gets no mark, because it may have been
// elected days ago. The caller holds r.mu.
func (r *Recorder) addMarks(now time.Time, c Counters) {
	marks := slices.Concat(r.marks, c.Marks)
	if c.Leader.Subject != "" && c.Leader.Term > r.term {
		if r.term > 0 {
			marks = append(marks, c.Leader)
		}
		r.term = c.Leader.Term
	}
	r.marks = recentMarks(marks, now)
}

// Series returns the points that are newer than after, and all marks. A mark may be recorded long after its time, so
// a client could not ask for only the new ones.
func (r *Recorder) Series(after time.Time) Series {
	s := SeriesOf(r.Since(after))
	r.mu.Lock()
	defer r.mu.Unlock()
	s.Marks = slices.Clone(r.marks)
	return s
}
