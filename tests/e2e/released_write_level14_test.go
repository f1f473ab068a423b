package e2e

import "net/http"

// writeLevel14 adds to a release's data what format level 14 introduced: a pin with its time, a pin by keys, and a
// release by keys. The prompt begins at the given token ID.
func (w *level3Writer) writeLevel14(firstToken int64) {
	w.t.Helper()
	prompt := map[string]any{"model_name": "keyed", "world_size": 2, "token_ids": tokenSequence(firstToken, 768)}
	keys := keysOfPrompt(w.t, w.url, prompt)
	w.post("/cache/pins", prompt)
	w.post("/cache/pins", byKeys(keys[:2]))
	wantPinRequest(w.t, http.MethodDelete, w.url, byKeys(keys[:4]), http.StatusOK)
}
