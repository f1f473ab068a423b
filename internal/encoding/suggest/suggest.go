// Package suggest finds the valid name that is closest to a misspelled name, for "did you mean" hints in errors about
// unknown flags, environment variables and configuration keys.
package suggest

// Name returns the element of names with the smallest edit distance to word. ok is false if that distance exceeds
// both 2 and a third of the length of word.
func Name(word string, names []string) (best string, ok bool) {
	bestDistance := 1 << 30
	for _, name := range names {
		if d := distance(word, name); d < bestDistance {
			best = name
			bestDistance = d
		}
	}
	return best, bestDistance <= max(len(word)/3, 2)
}

// IsTypo reports whether two names are at most two edits apart, or one if they are short. It is stricter than Name,
// for callers that have no other sign of a mistake.
func IsTypo(a, b string) bool {
	limit := min(min(len(a), len(b))/4, 2)
	return max(len(a)-len(b), len(b)-len(a)) <= limit && distance(a, b) <= limit
}

// distance returns the Levenshtein distance in bytes.
func distance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := 1; i <= len(a); i++ {
		diagonal := row[0]
		row[0] = i
		for j := 1; j <= len(b); j++ {
			cost := diagonal
			if a[i-1] != b[j-1] {
				cost++
			}
			diagonal = row[j]
			row[j] = min(cost, row[j]+1, row[j-1]+1)
		}
	}
	return row[len(b)]
}
