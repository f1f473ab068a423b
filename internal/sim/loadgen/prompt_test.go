package loadgen

import "testing"

// TestPrompt_Check: the reason for a miss may change while nothing is found, and a hit is another answer.
func TestPrompt_Check(t *testing.T) {
	p := NewPrompts(1, 1, 8)[0]
	if err := p.learn(200, []byte(`{"event_id":"a","layout_info":{},"miss":"not_stored"}`), ""); err != nil {
		t.Fatal(err)
	}
	for answer, ok := range map[string]bool{
		`{"event_id":"b","layout_info":{},"miss":"no_workers"}`: true,
		`{"event_id":"b","layout_info":{}}`:                     true,
		`{"event_id":"b","layout_info":{"i":["GPU",8]}}`:        false,
	} {
		if err := p.check(200, []byte(answer)); (err == nil) != ok {
			t.Errorf("%s: %v", answer, err)
		}
	}
}
