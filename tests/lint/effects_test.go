package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"strings"
	"testing"
)

// TestOneEffectPerStatement fails if the header of an if or switch statement hides an assignment or a call. Such a
// line reads as a check, so its effect is easy to miss.
func TestOneEffectPerStatement(t *testing.T) {
	eachFile(t, func(t *testing.T, _, name string, f *ast.File) {
		for _, effect := range hiddenEffects(f) {
			source, err := os.ReadFile(name)
			if err != nil {
				t.Fatal(err)
			}
			start, end := effect.Pos()-f.FileStart, effect.End()-f.FileStart
			line := 1 + strings.Count(string(source[:start]), "\n")
			t.Errorf("%s:%d: move %q to its own line", name, line, source[start:end])
		}
	})
}

// TestHiddenEffects checks which headers the rule accepts.
func TestHiddenEffects(t *testing.T) {
	for header, want := range map[string]int{
		"if n > 0":                            0,
		"if n := f(); n > 0":                  0,
		"if err = f(); err != nil":            0,
		"if n, readErr = f(); readErr != nil": 0,
		"if v, ok = m[k]; !ok":                0,
		"switch err = f(); err":               0,
		"switch v := x.(type)":                0,
		"if n = f(); n > 0":                   1,
		"if n += 2; n > 0":                    1,
		"if n++; n > 0":                       1,
		"if c <- n; n > 0":                    1,
		"if f(); n > 0":                       1,
		"if _ = f(); err != nil":              1,
		"if err = f(); done":                  1,
		"if ok = ok && f(); ok":               1,
		"if done {} else if f(); n > 0":       1,
		"switch n++;":                         1,
		"switch f(); x.(type)":                1,
	} {
		f, err := parser.ParseFile(token.NewFileSet(), "", "package p; func _() { "+header+" {} }", 0)
		if err != nil {
			t.Fatalf("%s: %v", header, err)
		}
		if got := len(hiddenEffects(f)); got != want {
			t.Errorf("%s: got %d hidden effects, want %d", header, got, want)
		}
	}
}

// hiddenEffects returns the init statements of a file's if and switch statements, except for Go's usual forms.
func hiddenEffects(f *ast.File) []ast.Stmt {
	var effects []ast.Stmt
	ast.Inspect(f, func(n ast.Node) bool {
		var init ast.Stmt
		var condition ast.Expr
		switch n := n.(type) {
		case *ast.IfStmt:
			init, condition = n.Init, n.Cond
		case *ast.SwitchStmt:
			init, condition = n.Init, n.Tag
		case *ast.TypeSwitchStmt:
			init = n.Init
		}
		if init != nil && !isUsualInit(init, condition) {
			effects = append(effects, init)
		}
		return true
	})
	return effects
}

// isStatusName reports whether a variable's name marks it as an error or an ok value.
func isStatusName(name string) bool {
	return name == "ok" || name == "err" || strings.HasSuffix(name, "Err")
}

// isUsualInit reports whether init is a declaration, or assigns the results of one operation whose error or ok value
// the condition checks. The condition may be nil.
func isUsualInit(init ast.Stmt, condition ast.Expr) bool {
	assignment, ok := init.(*ast.AssignStmt)
	if !ok {
		return false
	}
	if assignment.Tok == token.DEFINE {
		return true
	}
	if assignment.Tok != token.ASSIGN || len(assignment.Rhs) != 1 || condition == nil {
		return false
	}
	if _, isCall := assignment.Rhs[0].(*ast.CallExpr); !isCall && len(assignment.Lhs) == 1 {
		return false
	}
	status, ok := assignment.Lhs[len(assignment.Lhs)-1].(*ast.Ident)
	if !ok || !isStatusName(status.Name) {
		return false
	}
	for n := range ast.Preorder(condition) {
		if name, ok := n.(*ast.Ident); ok && name.Name == status.Name {
			return true
		}
	}
	return false
}
