package main

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

// arguments returns the packages that have selected tests, and the flag that selects those. The flag applies to all
// packages, so a test also runs if a selected one in another package has its name.
func arguments(tests []test, isSelected func(test) bool) []string {
	sizes, selectedDirs, run, skip := map[string]int{}, map[string]bool{}, map[string]bool{}, map[string]bool{}
	for _, t := range tests {
		sizes[t.dir]++
		if isSelected(t) {
			selectedDirs[t.dir], run[t.name] = true, true
		}
	}
	for _, t := range tests {
		if selectedDirs[t.dir] && !run[t.name] {
			skip[t.name] = true
		}
	}

	// go test keeps this order. A large package that started last would end alone.
	var args []string
	for _, dir := range slices.SortedFunc(maps.Keys(selectedDirs), func(a, b string) int {
		return cmp.Or(cmp.Compare(sizes[b], sizes[a]), cmp.Compare(a, b))
	}) {
		args = append(args, "./"+dir)
	}
	switch {
	case len(skip) == 0:
		return args
	case len(skip) < len(run):
		return append(args, "-skip="+anyOf(skip))
	}
	return append(args, "-run="+anyOf(run))
}

func anyOf(names map[string]bool) string {
	return "^(" + strings.Join(slices.Sorted(maps.Keys(names)), "|") + ")$"
}
