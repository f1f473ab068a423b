package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the lookup command and its part for in-process engines. client_mp_lookup.go has the part for MP
// servers.

// newLookup returns the lookup command, which lists the instances that have a prefix of a prompt cached.
func newLookup() *clientCommand {
	var instance string
	c := newClientCommand("lookup "+promptUsage,
		"show which engines and MP servers have a prompt's prefix cached", func(c *clientCommand, _ []string) error {
			tokens, err := c.readPrompt()
			if err != nil {
				return err
			}
			forEngines := func() error { return c.lookupEngines(tokens, instance) }
			forServers := func() error { return c.lookupServers(tokens, instance) }
			if err := c.runPromptQuery(forEngines, forServers); err != nil || instance == "" || c.jsonOutput {
				return err
			}
			if hint := c.listNames().instanceHint(c.Name(), instance); hint != "" {
				warnf(c.Command, "no instance is named %q; %s", instance, hint)
			}
			return nil
		})
	c.Long = "Shows which in-process engines and MP servers have a prefix of the prompt cached, and how many " +
		"tokens that prefix has. A miss is not an error: the exit code is 0.\n\n" +
		"Engines with the plugin keep tenants, tags and LoRA adapters apart, so pass those of the request with " +
		"--tenant, --tag and --lora.\n\n" +
		"Pass the prompt as token IDs (--tokens) or as text (--text). A prompt file can be a JSON list, a response " +
		"of vLLM's /tokenize, a saved request, a vLLM log line, or a CSV file with a token_id column."
	c.SuggestFor = []string{"find", "get", "query"}
	flags := c.Flags()
	flags.StringVar(&instance, "instance", "", "ID of the engine or MP server to search (default: all instances)")
	flags.String("consistency", "stale",
		"read consistency: stale (any replica's local state), bounded (needs --max-staleness) or linearizable")
	flags.Duration("max-staleness", 0, "maximum staleness of the result, such as 250ms; implies --consistency bounded")
	c.addModelFlags()
	c.addPromptFlags()
	return c
}

// consistencyQuery returns the URL query string for the flags --consistency and --max-staleness.
func (c *clientCommand) consistencyQuery() string {
	return c.queryFromFlags("consistency", "max-staleness")
}

// engineHit is the prefix of a prompt that one in-process engine has cached.
type engineHit struct {
	instance string // instance ID of the engine
	location string // storage backend, such as LocalCPUBackend
	tokens   int64  // length of the prefix
}

// engineHits is the layout_info of a lookup response. It is a slice because the order of the JSON object matters: the
// preferred instance comes first.
type engineHits []engineHit

// UnmarshalJSON decodes an object of the form {"instance": ["location", tokens], ...}, and keeps its order.
func (h *engineHits) UnmarshalJSON(data []byte) error {
	var object jsonObject
	if err := json.Unmarshal(data, &object); err != nil {
		return fmt.Errorf("layout_info: %w", err)
	}
	for _, field := range object {
		hit := engineHit{instance: field.key}
		if err := json.Unmarshal(field.value, &[]any{&hit.location, &hit.tokens}); err != nil {
			return err
		}
		*h = append(*h, hit)
	}
	return nil
}

// queryEngines posts a prompt to the controller's /lookup or /diagnose route, and returns the response body. If
// instance is not empty, the query is about that engine only.
func (c *clientCommand) queryEngines(route string, tokens []int64, instance string) ([]byte, error) {
	body := map[string]any{"tokens": tokens}
	c.addScope(body)
	if instance != "" {
		body["instance_id"] = instance
	}
	return c.postQuery(replica.Engines, route+c.consistencyQuery(), body)
}

// lookupEngines prints the in-process engines that have a prefix of the prompt cached. If instance is not empty, only
// that engine is listed.
func (c *clientCommand) lookupEngines(tokens []int64, instance string) error {
	type lookupResponse struct {
		Hits      engineHits `json:"layout_info"`
		MissCause string     `json:"miss"`
	}
	response, err := c.queryEngines("/lookup", tokens, instance)
	return printResponse(c, response, err, func(w io.Writer, result lookupResponse) {
		subject := "no engine holds"
		if instance != "" {
			subject = fmt.Sprintf("engine %q does not hold", instance)
			// Like LMCache, the controller ignores an unknown instance ID and returns the other engines.
			result.Hits = slices.DeleteFunc(result.Hits, func(hit engineHit) bool { return hit.instance != instance })
		}
		if len(result.Hits) == 0 {
			message := subject + " a prefix of this prompt"
			if result.MissCause != "" {
				message += fmt.Sprintf("; likely cause: %s (run kvctrld diagnose with the same prompt for details)",
					result.MissCause)
			}
			row(w, message)
			c.printClosedEnginePorts(w)
			return
		}
		row(w, "INSTANCE", "LOCATION", "TOKENS")
		for _, hit := range result.Hits {
			row(w, hit.instance, hit.location, hit.tokens)
		}
	})
}
