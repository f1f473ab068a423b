// Package order compares booleans, which cmp.Compare does not accept.
package order

// FalseFirst is like cmp.Compare, with false before true.
func FalseFirst(a, b bool) int {
	switch {
	case a == b:
		return 0
	case b:
		return -1
	}
	return 1
}

// TrueFirst is like cmp.Compare, with true before false.
func TrueFirst(a, b bool) int { return FalseFirst(b, a) }
