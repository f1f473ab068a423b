package suggest

import "testing"

func TestName(t *testing.T) {
	names := []string{"servers", "block_size", "pods"}
	for word, want := range map[string]string{
		"pod": "pods", "sever": "servers", "blocksize": "block_size", "namespace": "", "": "",
	} {
		if got, ok := Name(word, names); ok != (want != "") || ok && got != want {
			t.Errorf("%q: %q, %t, want %q", word, got, ok, want)
		}
	}
	if _, ok := Name("x", nil); ok {
		t.Error("found something among nothing")
	}
}
