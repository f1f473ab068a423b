// Package jobs holds the planners of moves, drains, warm-ups and purges, and the reconciler that starts them. They
// follow the rules of package plan: they read the directory and return actions, and a driver does all I/O.
//
// coordinator/servers/DESIGN.md explains the decisions, and docs/glossary.md the terms.
package jobs
