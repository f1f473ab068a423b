package admission

import (
	"strings"
	"testing"
)

func TestCheckComplexity(t *testing.T) {
	const many = 2 * maxSlowValues
	list := func(item string) string { return `{"tokens":[` + strings.Repeat(item+",", many) + `1]}` }
	for name, tt := range map[string]struct {
		body    string
		isValid bool
	}{
		"prompt":             {list("128000"), true},
		"prompt of floats":   {list("128000.0"), true},
		"prompt of strings":  {list(`"128000"`), true},
		"large integers":     {list("18446744073709551615"), true},
		"literals":           {list("true,false"), true},
		"text of a prompt":   {`{"text":"` + strings.Repeat(`\"a\": 1e5\n`, many) + `"}`, true},
		"unterminated":       {`{"text":"` + strings.Repeat("a", 2*many) + `\`, true},
		"fields":             {`{` + strings.Repeat(`"a":1,`, many) + `"b":1}`, false},
		"nested fields":      {list(`{"a" : 1}`), false},
		"after a backslash":  {`{"a":"\\",` + strings.Repeat(`"a":1,`, many) + `"b":1}`, false},
		"long name":          {`{"` + strings.Repeat("a", maxNameBytes+1) + `":1}`, false},
		"escaped strings":    {list(`"\u0031"`), false},
		"exponents":          {list("1e-320"), false},
		"very long fraction": {list("9007199254740993.0000000000000001"), false},
	} {
		if err := CheckComplexity([]byte(tt.body), nil); (err == nil) != tt.isValid {
			t.Errorf("%s: got %v, want success to be %t", name, err, tt.isValid)
		}
	}
}
