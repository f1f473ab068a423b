package main

import (
	"strings"
	"testing"
	"testing/fstest"
)

func tree(sources map[string]string) fstest.MapFS {
	files := fstest.MapFS{}
	for name, source := range sources {
		files[name] = &fstest.MapFile{Data: []byte(source)}
	}
	return files
}

func TestArguments(t *testing.T) {
	tests, err := findTests(tree(map[string]string{
		"core/doc_test.go": "//test:race gate\npackage core",
		"core/a_test.go": `package core
			func TestMain() {}
			func TestQuick() {}
			func FuzzQuick() {}
			// TestCostly has a comment.
			//
			//test:tier gate
			func TestCostly() {}`,
		"core/sim_test.go": `//test:tier gate
			package core
			func TestSim() {}
			//test:race gate
			func TestRacingSim() {}`,
		"core/tagged_test.go": "//go:build !nosim\n\npackage core\nfunc TestTagged() {}",
		"e2e/doc_test.go":     "//test:tier nightly\n//test:race never\npackage e2e",
		"e2e/a_test.go": `package e2e
			func TestLong() {}
			//test:tier basic
			func TestReplicas() {}`,
		"plain/a_test.go":          "package plain\nfunc TestPlain() {}",
		"plain/testdata/a_test.go": "package data\nfunc TestData() {}",
		"module/go.mod":            "module other",
		"module/a_test.go":         "package other\nfunc TestOther() {}",
	}), ".")
	if err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		tier string
		race bool
		want string
	}{
		{"basic", false, "./core ./e2e ./plain -run=^(FuzzQuick|TestPlain|TestQuick|TestReplicas)$"},
		{"basic", true, ""},
		{"gate", false, "./core -skip=^(FuzzQuick|TestQuick)$"},
		{"gate", true, "./core -run=^(FuzzQuick|TestQuick|TestRacingSim)$"},
		{"nightly", false, "./core ./e2e ./plain"},
		{"nightly", true, "./core ./plain"},
	} {
		args := arguments(tests, func(t test) bool { return t.runsIn(tiers[tt.tier], tt.race) })
		if got := strings.Join(args, " "); got != tt.want {
			t.Errorf("%s, race %t: got %q, want %q", tt.tier, tt.race, got, tt.want)
		}
	}
}

func TestArguments_NamesakeDoesNotSkipATest(t *testing.T) {
	tests := []test{
		{"a", "TestModel", placement{tier: basic}},
		{"b", "TestModel", placement{tier: nightly}},
		{"b", "TestOther", placement{tier: basic}},
	}
	args := arguments(tests, func(t test) bool { return t.runsIn(basic, false) })
	if got, want := strings.Join(args, " "), "./b ./a"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestFindTests_RejectsDirectivesWithoutEffect(t *testing.T) {
	for _, source := range []string{
		"package a\n//test:tier weekly\nfunc TestA() {}",
		"package a\n//test:tier never\nfunc TestA() {}",
		"package a\n//test:race basic\nfunc TestA() {}",
		"package a\n//test:gate\nfunc TestA() {}",
		"package a\n//test:tier gate\n\nfunc TestA() {}",
		"package a\n//test:tier gate\nfunc helper() {}",
		"//test:tier gate\n\npackage a",
	} {
		if _, err := findTests(tree(map[string]string{"a/a_test.go": source}), "."); err == nil {
			t.Errorf("got no error for %q", source)
		}
	}
}
