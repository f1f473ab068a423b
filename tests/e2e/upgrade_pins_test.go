package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/registry"
)

// TestUpgrade_Pins stores every kind of pin with the previous release. It pins and releases in mixed clusters, rolls
// back as the manual describes, and upgrades again. At the new format level, all the old pins can be released.
func TestUpgrade_Pins(t *testing.T) {
	old, today := Released(t, previousRelease), Binary(t)
	c := StartCluster(t, 3, ClusterOptions{Binary: old, Coordinator: true, Args: []string{"--raft-multiplier", "5"}})
	c.awaitLevel(previousLevel)
	url := c.replicas[0].URL("")
	addMPServer(t, url, 1)
	inSnapshot := storeEveryPin(t, url, 1)
	for _, r := range c.replicas {
		c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
	}
	releases := append(inSnapshot, storeEveryPin(t, url, 100)...)
	stored := listPins(t, url, "/cache/pins")

	// The first replica runs this build. Each release leads once, and each replica takes requests.
	c.restartWith(c.replicas[0], today, holdAt(previousLevel))
	for _, leader := range c.replicas[:2] {
		c.mustPost(leader, http.StatusOK, "/admin/transfer", map[string]any{"node_id": c.nodeID(leader)})
		c.Await()
		for _, r := range c.replicas {
			pinAndReleaseEitherWay(t, r.URL(""))
		}
	}
	roll := func(binary string, args []string, level int) {
		for _, r := range c.LeaderLast() {
			c.restartWith(r, binary, args)
		}
		c.awaitLevel(level)
		pinAndReleaseEitherWay(t, url)
		c.Converge()
		if got := listPins(t, url, "/cache/pins"); asJSON(t, got) != asJSON(t, stored) {
			t.Fatalf("at level %d: got the pins %v, want %v", level, got, stored)
		}
		for _, r := range c.replicas {
			c.mustPost(r, http.StatusOK, "/admin/snapshot", nil)
		}
	}
	roll(today, holdAt(previousLevel), previousLevel)
	permanent := chat(1000)
	wantPinRequest(t, http.MethodPost, url, withField(permanent, "pin_id", "held"), http.StatusOK)
	releases = append(releases, permanent)
	stored = listPins(t, url, "/cache/pins")
	roll(old, nil, previousLevel)
	roll(today, nil, registry.NewestLevel)

	for _, pin := range listPins(t, url, "/cache/pin-objects") {
		if created, known := pin["created_at"]; known {
			t.Errorf("got the time %v for the old pin %v, want none", created, pin)
		}
	}
	for _, body := range releases {
		wantPinRequest(t, http.MethodDelete, url, body, http.StatusOK)
	}
	if left := listPins(t, url, "/cache/pin-objects"); len(left) > 0 {
		t.Errorf("got the pins %v after all releases, want none", left)
	}
	c.Converge()
	c.tooOld(old)
}

// chat returns a prompt of three chunks for two ranks. All chats share the first chunk.
func chat(number int64) map[string]any {
	return map[string]any{"model_name": "m", "world_size": 2,
		"token_ids": slices.Concat(tokenSequence(0, 256), tokenSequence(1000*number, 512))}
}

// withField returns a copy of a body with another value for one field, or without the field if that is nil.
func withField(body map[string]any, name string, value any) map[string]any {
	body = maps.Clone(body)
	if body[name] = value; value == nil {
		delete(body, name)
	}
	return body
}

func byKeys(keys []map[string]any) map[string]any { return map[string]any{"keys": keys} }

// keysOfPrompt returns a key for each chunk and rank of a prompt, sorted by chunk.
func keysOfPrompt(t *testing.T, url string, prompt map[string]any) (keys []map[string]any) {
	t.Helper()
	var lookup struct {
		Results []struct{ Key map[string]any }
	}
	status, body := doRequest(t, http.MethodPost, url+"/directory/lookup", asJSON(t, prompt))
	if err := json.Unmarshal([]byte(body), &lookup); err != nil || status != http.StatusOK {
		t.Fatalf("lookup: got %d %s (%v), want 200", status, body, err)
	}
	for _, result := range lookup.Results {
		keys = append(keys, result.Key)
	}
	return keys
}

// keysWith returns the keys of a chat, with another value for one field.
func keysWith(t *testing.T, url string, number int64, name string, value any) map[string]any {
	keys := keysOfPrompt(t, url, chat(number))
	for _, key := range keys {
		key[name] = value
	}
	return byKeys(keys)
}

// wantPinRequest sends a pin, or a release that must find something to release.
func wantPinRequest(t *testing.T, method, url string, body map[string]any, want int) {
	t.Helper()
	url += "/cache/pins"
	if method == http.MethodDelete {
		url += "?must_be_pinned=true"
	}
	if status, response := doRequest(t, method, url, asJSON(t, body)); status != want {
		t.Fatalf("%s %s %.300s: got %d %s, want %d", method, url, asJSON(t, body), status, response, want)
	}
}

func listPins(t *testing.T, url, path string) []map[string]any {
	t.Helper()
	var list struct{ Pins []map[string]any }
	status, body := doRequest(t, http.MethodGet, url+path+"?limit=1000&consistency=linearizable", "")
	if err := json.Unmarshal([]byte(body), &list); err != nil || status != http.StatusOK {
		t.Fatalf("GET %s: got %d %s (%v), want 200", path, status, body, err)
	}
	return list.Pins
}

// suffixedModel is the model of chat as the plugin names it.
const suffixedModel = "m~kv0123456789abcdef"

// storeEveryPin pins the chats from a number on in every way, and returns the bodies that release them.
func storeEveryPin(t *testing.T, url string, n int64) (releases []map[string]any) {
	t.Helper()
	pin := func(body, release map[string]any) {
		t.Helper()
		wantPinRequest(t, http.MethodPost, url, body, http.StatusOK)
		releases = append(releases, release)
	}
	keysOf := func(number int64) map[string]any { return byKeys(keysOfPrompt(t, url, chat(number))) }
	for _, body := range []map[string]any{
		chat(n), withField(chat(n+1), "pin_id", fmt.Sprint("pin-", n)), withField(chat(n+2), "ttl_seconds", 3600),
		withField(chat(n+3), "world_size", nil), withField(chat(n+4), "cache_salt", "tenant"), keysOf(n + 5),
		keysWith(t, url, n+6, "model_name", suffixedModel), keysWith(t, url, n+7, "kv_rank", 0),
		keysWith(t, url, n+8, "tags", map[string]string{"kv_dtype": "bf16"}),
	} {
		pin(body, body)
	}
	pin(chat(n+9), keysOf(n+9))
	pin(keysOf(n+10), chat(n+10))

	// The previous release turns what remains of this prompt into pins of single keys.
	keys := keysOfPrompt(t, url, chat(n+11))
	pin(chat(n+11), byKeys(keys[:4]))
	wantPinRequest(t, http.MethodDelete, url, byKeys(keys[4:]), http.StatusOK)
	return releases
}

// pinAndReleaseEitherWay pins a chat of another tenant, and releases it, in each combination of the two forms.
func pinAndReleaseEitherWay(t *testing.T, url string) {
	t.Helper()
	prompt := withField(chat(500), "cache_salt", "visitor")
	keys := keysOfPrompt(t, url, prompt)
	var listed []map[string]any
	for _, key := range keys {
		listed = append(listed, withField(key, "model_name", suffixedModel))
	}
	for _, forms := range [][2]map[string]any{
		{prompt, prompt}, {prompt, byKeys(keys)}, {byKeys(keys), prompt}, {byKeys(keys), byKeys(keys)},
		{prompt, byKeys(listed)}, {byKeys(listed), prompt},
	} {
		wantPinRequest(t, http.MethodPost, url, forms[0], http.StatusOK)
		wantPinRequest(t, http.MethodDelete, url, forms[1], http.StatusOK)
		wantPinRequest(t, http.MethodDelete, url, forms[1], http.StatusNotFound)
	}
}
