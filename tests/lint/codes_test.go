package lint

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// TestCodesAreDocumented checks that docs/reference/codes.md lists every code of a problem, a cache miss or an error.
func TestCodesAreDocumented(t *testing.T) {
	root := filepath.Join("..", "..")
	page, err := os.ReadFile(filepath.Join(root, "docs/reference/codes.md"))
	if err != nil {
		t.Fatal(err)
	}
	found := 0
	for _, dir := range []string{"cmd", "coordinator", "httpapi", "internal", "routers"} {
		err := filepath.WalkDir(filepath.Join(root, dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
				return err
			}
			source, err := os.ReadFile(path)
			if err != nil || !reportsCodes.Match(source) {
				return err
			}
			file, err := parser.ParseFile(token.NewFileSet(), path, source, parser.SkipObjectResolution)
			if err != nil {
				return err
			}
			for _, code := range codesIn(file) {
				found++
				if !strings.Contains(string(page), "`"+code+"`") {
					t.Errorf("%s: docs/reference/codes.md does not list the code %q", path, code)
				}
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	if found < 100 {
		t.Errorf("found only %d codes in the source", found)
	}
}

var (
	reportsCodes = regexp.MustCompile(`Reason\{|Problem\{|Define\(|replica\.Reasons`)
	codeName     = regexp.MustCompile(`^[cC]ode([A-Z]|$)`)
	codeValue    = regexp.MustCompile(`^[a-z][a-z0-9_]*[a-z0-9]$`)
)

// codesIn returns the string literals that a file uses as codes: as a field Code, as a constant such as codeGone, or as
// the argument for a parameter named code.
func codesIn(file *ast.File) (codes []string) {
	add := func(value ast.Expr) {
		if literal, ok := value.(*ast.BasicLit); ok {
			if code, err := strconv.Unquote(literal.Value); err == nil && codeValue.MatchString(code) {
				codes = append(codes, code)
			}
		}
	}
	codeArgument := map[string]int{"Define": 0, "Add": 0} // by the name of the function
	declare := func(name string, function *ast.FuncType) {
		var parameters []string
		for _, field := range function.Params.List {
			for _, parameter := range field.Names {
				parameters = append(parameters, parameter.Name)
			}
		}
		if i := slices.Index(parameters, "code"); i >= 0 {
			codeArgument[name] = i
		}
	}
	for _, declaration := range file.Decls {
		if function, ok := declaration.(*ast.FuncDecl); ok {
			declare(function.Name.Name, function.Type)
		}
	}
	for node := range ast.Preorder(file) {
		switch node := node.(type) {
		case *ast.AssignStmt:
			if function, ok := node.Rhs[0].(*ast.FuncLit); ok {
				declare(lastName(node.Lhs[0]), function.Type)
			} else if lastName(node.Lhs[0]) == "Code" {
				add(node.Rhs[0])
			}
		case *ast.KeyValueExpr:
			if lastName(node.Key) == "Code" {
				add(node.Value)
			}
		case *ast.ValueSpec:
			if len(node.Values) > 0 && codeName.MatchString(node.Names[0].Name) {
				add(node.Values[0])
			}
		case *ast.CallExpr:
			if i, ok := codeArgument[lastName(node.Fun)]; ok && i < len(node.Args) {
				add(node.Args[i])
			}
		}
	}
	return codes
}

// lastName returns b for the expressions b and a.b, and otherwise "".
func lastName(e ast.Expr) string {
	switch e := e.(type) {
	case *ast.Ident:
		return e.Name
	case *ast.SelectorExpr:
		return e.Sel.Name
	}
	return ""
}
