package settings

import (
	"strings"
	"testing"
)

// messagesOf returns the error and the warnings of a configuration as one text.
func messagesOf(c Config, err error) string {
	if err != nil {
		return err.Error()
	}
	return strings.Join(c.Warnings, "\n")
}

//test:tier gate
func TestBlank_EverySettingIsReportedFromEverySource(t *testing.T) {
	for _, sc := range []Command{Serve, Coordinator} {
		for _, o := range sc.Options {
			check := func(args, environ []string) {
				t.Helper()
				if got := messagesOf(sc.Parse(args, environ)); !strings.Contains(got, o.Name) {
					t.Errorf("%s %q %q: got %q, want a message that names %s", sc.Name, args, environ, got, o.Name)
				}
			}
			for _, blank := range []string{"", " ", `""`, `' '`} {
				check([]string{"--" + o.Name + "=" + blank}, nil)
				check([]string{"--", o.Name + "=" + blank}, nil)
				check(nil, []string{variableOf(o.Name) + "=" + blank})
			}
			for _, blank := range []string{"", "null", `""`, `" "`, "[]", "[~]", `[""]`, "# unset"} {
				check([]string{"--config", tempFile(t, o.Name+": "+blank+"\n")}, nil)
			}
		}
	}
}

func TestBlank_WarningStatesTheEffect(t *testing.T) {
	for _, tt := range []struct{ yaml, args, environ, want string }{
		{yaml: "auth-file:", environ: "LMCACHE_API_KEY=k", want: "only API keys are accepted"},
		{yaml: "auth-file:", args: "--auth-file=a.yaml"},
		{args: "--auth-file=a.yaml", environ: "LMCACHE_API_KEY=", want: "no API key is accepted"},
		{environ: "LMCACHE_API_KEY_FILE= LMCACHE_API_KEY=k"},
		{yaml: "tls-cert:\ntls-key:", want: "the REST ports do not use TLS"},
		{args: "--peer-tls-ca=", want: "accepts any peer"},
		{args: "--host=", want: "listens on 127.0.0.1"},
		{yaml: "host: 127.0.0.1", environ: "KVCTRL_HOST=", want: "has no effect: the value from "},
		{yaml: "data-dir:", want: "the data is in ./kvctrl-data"},
		{yaml: "token-memory:", want: "the default 67108864 applies"},
		{args: "--join=http://:9300", want: "has an empty host"},
		{args: "--config=", want: "--config is empty"},
		{environ: "KVCTRL_CONFIG=", want: "KVCTRL_CONFIG is empty"},
		{yaml: "{}"},
		{yaml: "---\nport: 1\n---\n"},
	} {
		args := strings.Fields(tt.args)
		if tt.yaml != "" {
			args = append(args, "--config", tempFile(t, tt.yaml))
		}
		c, err := Coordinator.Parse(args, strings.Fields(tt.environ))
		if err != nil || !matchesMessages(messagesOf(c, err), tt.want) {
			t.Errorf("%+v: got error %v and warnings %q", tt, err, c.Warnings)
		}
	}
}

// matchesMessages reports whether messages contains want. If want is empty, it reports whether there are no messages.
func matchesMessages(messages, want string) bool {
	if want == "" {
		return messages == ""
	}
	return strings.Contains(messages, want)
}

func TestConfigFile_NamesCharactersThatLookLikeSpaces(t *testing.T) {
	for content, want := range map[string]string{
		"port: 1\nauth-file:\u00a0a.yaml\n":        "no-break spaces",
		"port: 1\n\u00a0host: a\n":                 `:2: unknown setting "\u00a0host"`,
		"join:\n\u00a0\u00a0- a:1\n":               "no-break spaces",
		"data-dir: d\u00a0# fast disk\n":           `"d\u00a0# fast disk", which ends with a comment`,
		"port\u200b: 9000\n":                       `unknown setting "port\u200b"`,
		"port: 1\nhost:\xa0a\n":                    "want YAML in UTF-8",
		"join:\n\t- a:1\n":                         "line 2: found character that cannot start any token; want YAML",
		"\ufeffport: 1\n# a\u00a0comment\nhost: a": "",
	} {
		got := messagesOf(load(t, sources{flags: []string{"--config", tempFile(t, content)}}))
		if !matchesMessages(got, want) {
			t.Errorf("%q: got %q, want %q", content, got, want)
		}
	}
}
