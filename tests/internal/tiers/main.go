// Command tiers prints the arguments with which go test runs one tier of the tests below a directory.
//
//	tiers [-race] [-except DIRECTORY] basic|gate|nightly DIRECTORY
//
// Tests declare their tier with directives, which contributing/testing.md describes.
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"path"
	"slices"
	"strings"
)

func main() {
	log.SetFlags(0)
	race := flag.Bool("race", false, "select the tests that the tier runs with the race detector")
	except := flag.String("except", "", "leave out the package in this directory")
	flag.Parse()
	wanted, ok := tiers[flag.Arg(0)]
	if !ok || wanted == never || flag.NArg() != 2 {
		log.Fatal("usage: tiers [-race] [-except DIRECTORY] basic|gate|nightly DIRECTORY")
	}
	tests, err := findTests(os.DirFS("."), path.Clean(flag.Arg(1)))
	if err != nil {
		log.Fatal(err)
	}
	if *except != "" {
		tests = slices.DeleteFunc(tests, func(t test) bool { return t.dir == path.Clean(*except) })
	}
	fmt.Println(strings.Join(arguments(tests, func(t test) bool { return t.runsIn(wanted, *race) }), " "))
}
