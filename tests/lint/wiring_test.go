package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"strings"
	"testing"
)

// hiddenWiring returns the ways in which a file connects packages behind the compiler's back: init functions, and
// assignments to the variables of other packages.
func hiddenWiring(t *testing.T, f *ast.File) (found []string) {
	for _, decl := range f.Decls {
		if fn, ok := decl.(*ast.FuncDecl); ok && fn.Recv == nil && fn.Name.Name == "init" {
			found = append(found, "an init function")
		}
	}
	for _, imported := range importsOf(t, f) {
		if !strings.HasPrefix(imported, module) {
			continue
		}
		for _, variable := range assignedIn(f, path.Base(imported)) {
			found = append(found, "an assignment to "+variable)
		}
	}
	return found
}

// assignedIn returns the variables of an imported package to which a file assigns.
func assignedIn(f *ast.File, pkg string) (variables []string) {
	for n := range ast.Preorder(f) {
		assignment, ok := n.(*ast.AssignStmt)
		if !ok {
			continue
		}
		for _, target := range assignment.Lhs {
			selector, ok := target.(*ast.SelectorExpr)
			if !ok {
				continue
			}
			// The parser resolves only the names that the file declares, such as a local variable that hides pkg.
			if x, ok := selector.X.(*ast.Ident); ok && x.Name == pkg && x.Obj == nil {
				variables = append(variables, pkg+"."+selector.Sel.Name)
			}
		}
	}
	return variables
}

func TestNothingIsWiredThroughGlobals(t *testing.T) {
	eachFile(t, func(t *testing.T, _, name string, f *ast.File) {
		if strings.HasSuffix(name, "_test.go") {
			return
		}
		for _, what := range hiddenWiring(t, f) {
			t.Errorf("%s has %s: use a method or a constructor argument instead", name, what)
		}
	})
}

func TestWiringRules(t *testing.T) {
	for source, allowed := range map[string]bool{
		"func init() {}":                              false,
		"func setUp() { fsm.Hook = nil }":             false,
		"func (T) init() {}":                          true,
		"func reset(fsm *fsm.FSM) { fsm.Hook = nil }": true,
	} {
		f, err := parser.ParseFile(token.NewFileSet(), "", "package p; import `"+module+"fsm`; "+source, 0)
		if err != nil {
			t.Fatal(err)
		}
		if found := hiddenWiring(t, f); (len(found) == 0) != allowed {
			t.Errorf("%s: found %q, want allowed = %t", source, found, allowed)
		}
	}
}
