package setup

import (
	"regexp"
	"slices"
	"strings"
)

// This file says what must be restarted after a copy. Certificates and tokens are reloaded, but settings and keys are
// read only at startup. Each function returns a clause to append to Target.Use, or "".

// withoutEffect matches the lines of replica.env that do not matter to a running member.
var withoutEffect = regexp.MustCompile(`(?m)^(#|KVCTRL_JOIN=|KVCTRL_BOOTSTRAP_EXPECT=).*\n`)

func (w *writer) replicaRestart(name string) string {
	before, after, _ := w.tree.replacement(replicaDir(name) + "replica.env")
	hasNewSettings := withoutEffect.ReplaceAllString(before, "") != withoutEffect.ReplaceAllString(after, "")
	if hasNewSettings || w.tree.replaces(replicaDir(name)+"api.key") {
		return ", and restart the replica"
	}
	return ""
}

func (w *writer) nodeRestarts() string {
	hasNewAPIKey := w.tree.replaces(agentDir + "api.key")
	hasNewEngineKey := w.tree.replaces(agentDir + "engine.key")
	before, _, hasNewAddresses := w.tree.replacement(agentDir + "agent.env")
	// An agent learns the new addresses from any replica that it still reaches.
	knowsAReplica := slices.ContainsFunc(strings.Split(w.cluster.urls(coordinatorPort), ","),
		func(url string) bool { return strings.Contains(before, url) })

	var services []string
	switch {
	case hasNewAPIKey, hasNewAddresses && !knowsAReplica:
		services = append(services, "the agent")
	case hasNewAddresses:
		services = append(services, "any agent that is disconnected")
	}
	if hasNewAPIKey || hasNewEngineKey {
		services = append(services, "the MP server")
	}
	if hasNewEngineKey {
		services = append(services, "the engines")
	}
	if len(services) == 0 {
		return ""
	}
	return ", and restart " + strings.Join(services, ", then ")
}

func (w *writer) podRestarts() string {
	before, _, isReplaced := w.tree.replacement(secretsFile)
	hasSameKeys := strings.Contains(before, w.apiKey) && strings.Contains(before, w.engineKey)
	if isReplaced && !hasSameKeys && w.cluster.hasCoordinator() {
		return ", and restart the pods that use the new key"
	}
	return ""
}
