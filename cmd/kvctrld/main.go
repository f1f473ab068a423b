// Command kvctrld is the server and the command-line client of kvctrl. See README.md for an overview, and
// docs/operating.md for how to run a cluster.
package main

import "github.com/kvctrl/kvctrl/cmd/kvctrld/internal/cli"

// The Makefile, the Dockerfile and scripts/release.sh set these variables with -ldflags. They are empty after a plain
// go build or go install.
var version, commit string

func main() {
	cli.Main(version, commit)
}
