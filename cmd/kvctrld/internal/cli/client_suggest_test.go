package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

func TestUnknownName_SuggestsTheNameOrCommandThatWasMeant(t *testing.T) {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		response := map[string]string{
			"/admin/status": `{"leader":{"node_id":"n1"},"plane":"mp_servers","servers":3,` +
				`"nodes":[{"node_id":"n1"},{"node_id":"6f1c2d9e-4b7a"}],` +
				`"ports":{"mp_servers":` + portOf("http://"+r.Host) + `}}`,
			"/instances": `{"instances":[{"instance_id":"mp-0","ip":"10.0.0.5"},{"instance_id":"mp-1"},` +
				`{"instance_id":"mp-8d41c07be2"}]}`,
			"/status":           `{"registry":{"seconds_since_heartbeat":{"mp-0":1,"mp-1":1}}}`,
			"/directory/models": `{"models":[{"model_name":"m","world_size":1}]}`,
			"/directory/match":  `{"instances":[]}`,
		}[r.URL.Path]
		if response == "" {
			w.WriteHeader(http.StatusNotFound)
			response = `{"detail":"unknown name","code":"unknown_server"}`
		}
		_, _ = io.WriteString(w, response)
	}))
	defer s.Close()
	for line, want := range map[string]string{
		"drain mp0":                         `did you mean "mp-0"?`,
		"undrain MP-1":                      `did you mean "mp-1"?`,
		"warm mp-8d41":                      `did you mean "mp-8d41c07be2"?`,
		"delete 10.0.0.5 --tokens 1":        `did you mean "mp-0", which has this address?`,
		"move mp-0 mp1 --tokens 1":          `did you mean "mp-1"?`,
		"pin --tokens 1 --prefetch-to mp_1": `did you mean "mp-1"?`,
		"forget mp0":                        `did you mean "mp-0"?`,
		"forget n1":                         "is a replica, which kvctrld leave removes",
		"leave mp-0":                        "which kvctrld forget removes",
		"transfer 6f1c2d9e":                 `did you mean "6f1c2d9e-4b7a"?`,
		"drain mp-7":                        "", // as close to mp-0 as to mp-1
		"drain gateway":                     "",
	} {
		code, _, stderr := kvctrld(append(strings.Fields(line), "--addr", s.URL)...)
		if code == 0 || !strings.Contains(stderr, want) || want == "" && strings.Contains(stderr, "did you mean") {
			t.Errorf("%s: got exit code %d and %q, want a failure with the hint %q", line, code, stderr, want)
		}
	}
	checkExit(t, exitJobUnfinished, "did you mean", "drain", "mp0", "--addr", s.URL)
	_, _, stderr := kvctrld("lookup", "--tokens", "1", "--instance", "mp0", "--addr", s.URL)
	if !strings.Contains(stderr, `did you mean "mp-0"?`) {
		t.Errorf("lookup --instance mp0: got %q, want a suggestion", stderr)
	}
}

func TestMistakes_NameTheRightCommand(t *testing.T) {
	for line, want := range map[string]string{
		"join http://10.0.0.1:9000": "--join http://10.0.0.1:9000",
		"storage --limit 10GiB":     "KVCTRL_L2_LIMIT",
		"purge --tenant a --salt b": "is given more than once",
		"delete mp --tenant=":       "or _default",
		"health":                    "kvctrld status",
		"detach no-such-replica -y": "kvctrld leave",
	} {
		if code, _, stderr := kvctrld(strings.Fields(line)...); code == 0 || !strings.Contains(stderr, want) {
			t.Errorf("%s: got exit code %d and %q, want a failure that mentions %q", line, code, stderr, want)
		}
	}
	checkExit(t, exitFailed, "kvctrld serve", "status", "--addr", closedPortURL(t))
}

func TestAliases_SendTheSameRequests(t *testing.T) {
	for alias, original := range map[string]string{
		"servers":                                  "instances",
		"undrain mp-0":                             "drain mp-0 --stop",
		"pins --tenant a":                          "pins --salt a",
		"lookup --tokens 1 --tenant a":             "lookup --tokens 1 --salt a",
		"unpin --tokens 1 --tenant _default":       "unpin --tokens 1 --salt=",
		"purge --dry-run --tenant _default":        "purge --dry-run --salt _default",
		"purge --dry-run --tenant a --model llama": "purge --dry-run --salt a --model llama",
	} {
		requestsOf := func(line string) string {
			url, requests := startFakeCoordinator(t, map[string]string{"GET /directory/models": `{"models":[` +
				`{"model_name":"m","world_size":1},{"model_name":"m","world_size":1,"cache_salt":"a"}]}`})
			kvctrld(append(strings.Fields(line), "--addr", url)...)
			return requests()
		}
		if got, want := requestsOf(alias), requestsOf(original); got != want || got == "" {
			t.Errorf("%s: got requests %q, want %q", alias, got, want)
		}
	}
}

func TestTenantFlag_ExistsWhereverSaltDoes(t *testing.T) {
	for _, cmd := range allSubcommands(newRootCommand()) {
		if (cmd.Flags().Lookup("salt") == nil) != (cmd.Flags().Lookup("tenant") == nil) {
			t.Errorf("%s has only one of --salt and --tenant", cmd.CommandPath())
		}
	}
}
