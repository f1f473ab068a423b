package settings

import (
	"fmt"
	"strings"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file reports blank settings. A template with an unset variable produces one, and the replica would then run
// without the feature that its operator meant to configure. A blank setting that turns authentication off is an error.
// The others are warnings, because Compose files and released configurations use them for "not set".

// isBlank reports whether the texts from one source give the option no value.
func (o *Option) isBlank(texts []string) bool {
	if o.kind != "[]string" {
		return values.IsBlank(texts[len(texts)-1])
	}
	return len(parseCommentedList(texts)) == 0
}

// blankSetting is a setting that is blank in the source with the highest precedence.
type blankSetting struct {
	source  string // the prefix for messages, as in loadState.sources
	ignored bool   // true if the setting keeps the value that it had before this source was read
}

// isBlank reports whether the named option is blank in the source with the highest precedence.
func (s *loadState) isBlank(name string) bool {
	_, found := s.blanks[name]
	return found
}

// reportBlanks reports the effect of each blank setting. It runs after all sources have been merged.
func (sc Command) reportBlanks(s *loadState, c *Config) {
	const authenticationIsOff = "%s is empty, so authentication would be off: give it a value, or remove it to run " +
		"without authentication"
	for _, o := range sc.Options {
		blank, found := s.blanks[o.Name]
		switch {
		case !found:
		case blank.ignored && s.isSet(o.Name):
			s.warnf("%s%s is empty and has no effect: the value from %s applies",
				blank.source, o.Name, strings.TrimSuffix(s.sources[o.Name], ": "))
		case c.wouldAuthenticateWith(o.Name):
			s.errorf(authenticationIsOff, blank.source+o.Name)
		default:
			s.warnf("%s%s is empty, so %s", blank.source, o.Name, c.effectOfBlank(o, blank))
		}
	}
	for _, name := range sortedKeys(s.environ) {
		isKey := oneOf(strings.Replace(name, "_HTTP_", "_", 1), "LMCACHE_API_KEY", "LMCACHE_API_KEY_FILE")
		switch {
		case !isKey || !values.IsBlank(s.environ[name]) || len(c.Coordinator.Keys) > 0 || c.Coordinator.Addr == "":
		case c.RequiresToken():
			s.warnf("environment %s is empty, so %s", name, noAPIKey)
		default:
			s.errorf(authenticationIsOff, "environment "+name)
		}
	}
}

// wouldAuthenticateWith reports whether authentication is off for lack of the named setting.
func (c *Config) wouldAuthenticateWith(name string) bool {
	if name == "tls-ca" {
		return c.TLSCert != "" && !c.RequiresToken()
	}
	return oneOf(name, "auth-file", "api-key-file") && !c.RequiresToken()
}

const noAPIKey = "no API key is accepted or sent to MP servers"

// effectOfBlank completes the sentence "NAME is empty, so ...".
func (c *Config) effectOfBlank(o *Option, blank blankSetting) string {
	switch o.Name {
	case "auth-file":
		return "only API keys are accepted"
	case "api-key-file":
		if len(c.Coordinator.Keys) == 0 {
			return noAPIKey
		}
	case "tls-cert", "tls-key":
		return "the REST ports do not use TLS"
	case "tls-ca":
		return "REST clients need no certificate"
	case "peer-tls-cert", "peer-tls-key", "peer-tls-ca":
		return "the Raft port has no TLS and accepts any peer"
	case "host":
		return "the replica listens on " + c.Host
	case "data-dir":
		return "the data is in ./" + DefaultDataDir
	case "join":
		return "a new replica does not look for other replicas"
	case "backup-dir":
		return "there are no scheduled backups"
	case "coordinator-port":
		return "the replica does not serve MP servers"
	case "monitor-ports":
		if !blank.ignored {
			return "only engines with LMCache older than 0.3.12 can connect"
		}
	}
	if blank.ignored && o.String() != "" {
		return fmt.Sprintf("the default %s applies", o)
	}
	return "it is not set"
}
