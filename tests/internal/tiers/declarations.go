package main

import (
	"bytes"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
)

type tier int

const (
	basic tier = iota
	gate
	nightly
	never // only for the race detector
)

var tiers = map[string]tier{"basic": basic, "gate": gate, "nightly": nightly, "never": never}

// directoryFile holds the directives for all tests of its directory.
const directoryFile = "doc_test.go"

var (
	directive = regexp.MustCompile(`^//test:(tier|race) (\w+)$`)
	testName  = regexp.MustCompile(`^(Test|Fuzz|Example)`)
)

// placement has the fastest tiers that run a test without and with the race detector.
type placement struct{ tier, race tier }

type test struct {
	dir, name string
	placement
}

// runsIn reports whether a tier runs the test. The gate follows the basic tier, so it does not repeat those tests. The
// nightly tier repeats all, because it runs their long forms.
func (p placement) runsIn(t tier, race bool) bool {
	own := p.tier
	if race {
		own = p.race
	}
	return own == t || t == nightly && own < nightly
}

// with applies the directives of a comment. A test that is too costly for its directory's tier is also too costly for
// the race detector in the gate, unless the same comment says otherwise.
func (p placement) with(doc *ast.CommentGroup) (placement, error) {
	if doc == nil {
		return p, nil
	}
	declared := map[string]tier{}
	for _, comment := range doc.List {
		if match := directive.FindStringSubmatch(comment.Text); match != nil {
			value, ok := tiers[match[2]]
			if !ok || match[1] == "tier" && value == never || match[1] == "race" && value == basic {
				return p, fmt.Errorf("%s: no such tier", comment.Text)
			}
			declared[match[1]] = value
		}
	}
	if value, ok := declared["tier"]; ok {
		if value > p.tier {
			p.race = max(p.race, nightly)
		}
		p.tier = value
	}
	if value, ok := declared["race"]; ok {
		p.race = value
	}
	return p, nil
}

// findTests returns the tests of the packages that the pattern root/... matches.
func findTests(files fs.FS, root string) (tests []test, err error) {
	err = fs.WalkDir(files, root, func(dir string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.IsDir() {
			return err
		}
		if dir != root && isIgnored(files, dir) {
			return fs.SkipDir
		}
		found, err := testsInDirectory(files, dir)
		tests = append(tests, found...)
		return err
	})
	return tests, err
}

func isIgnored(files fs.FS, dir string) bool {
	name := path.Base(dir)
	_, err := fs.Stat(files, path.Join(dir, "go.mod"))
	return name == "testdata" || name[0] == '.' || name[0] == '_' || err == nil
}

func testsInDirectory(files fs.FS, dir string) (tests []test, err error) {
	names, err := fs.Glob(files, path.Join(dir, "*_test.go"))
	if err != nil {
		return nil, err
	}
	inherited := placement{basic, nightly}
	if first := path.Join(dir, directoryFile); slices.Contains(names, first) {
		if inherited, _, err = testsInFile(files, first, inherited); err != nil {
			return nil, err
		}
	}
	for _, name := range names {
		_, found, err := testsInFile(files, name, inherited)
		if err != nil {
			return nil, err
		}
		tests = append(tests, found...)
	}
	return tests, nil
}

// testsInFile returns the placement that a file declares, and its tests.
func testsInFile(files fs.FS, name string, inherited placement) (placement, []test, error) {
	source, err := fs.ReadFile(files, name)
	if err != nil {
		return inherited, nil, err
	}
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, name, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		return inherited, nil, err
	}
	if bytes.HasPrefix(source, []byte("//go:build !nosim")) { // make test builds with that tag
		inherited = placement{max(inherited.tier, gate), max(inherited.race, nightly)}
	}
	ofFile, err := inherited.with(file.Doc)
	if err != nil {
		return inherited, nil, fmt.Errorf("%s: %w", name, err)
	}
	var tests []test
	docs := []*ast.CommentGroup{file.Doc}
	for _, declaration := range file.Decls {
		f, ok := declaration.(*ast.FuncDecl)
		if !ok || f.Recv != nil || !testName.MatchString(f.Name.Name) || f.Name.Name == "TestMain" {
			continue
		}
		own, err := ofFile.with(f.Doc)
		if err != nil {
			return inherited, nil, fmt.Errorf("%s: %w", name, err)
		}
		tests = append(tests, test{path.Dir(name), f.Name.Name, own})
		docs = append(docs, f.Doc)
	}
	for _, group := range file.Comments {
		for _, c := range group.List {
			hasEffect := directive.MatchString(c.Text) && slices.Contains(docs, group)
			if strings.HasPrefix(c.Text, "//test:") && !hasEffect {
				return inherited, nil, fmt.Errorf("%s: %s is misspelled, or not above a test or the package clause",
					positions.Position(c.Pos()), c.Text)
			}
		}
	}
	return ofFile, tests, nil
}
