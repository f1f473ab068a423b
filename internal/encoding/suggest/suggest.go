// Package suggest finds what somebody has probably meant by a name that does not exist.
//
// Callers: cmd/kvctrld and internal/encoding/yamlfile, for keys of files, flags and variables.
package suggest

// Name returns the most similar of the names, unless more than a third of the letters differ.
func Name(word string, names []string) (best string, ok bool) {
	least := 1 << 30
	for _, name := range names {
		if d := distance(word, name); d < least {
			best, least = name, d
		}
	}
	return best, least <= max(len(word)/3, 2)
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
