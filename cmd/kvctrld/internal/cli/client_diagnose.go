package cli

import (
	"cmp"
	"fmt"
	"io"

	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the diagnose command, for both planes.

// newDiagnose returns the diagnose command, which explains why a lookup hits or misses.
func newDiagnose() *clientCommand {
	var instance string
	c := newClientCommand("diagnose "+promptUsage,
		"explain why a prompt is or is not cached, and how to fix a miss", func(c *clientCommand, _ []string) error {
			tokens, err := c.readPrompt()
			if err != nil {
				return err
			}
			forEngines := func() error {
				response, err := c.queryEngines("/diagnose", tokens, instance)
				return printResponse(c, response, err, printDiagnosis)
			}
			forServers := func() error { return c.diagnoseServers(tokens, instance) }
			return c.runPromptQuery(forEngines, forServers)
		})
	c.Long = "Explains the result of a lookup. For a miss, lists the possible causes, most likely first, with advice " +
		"for each. Also shows which hash profiles match and which instances hold the prompt's chunks.\n\n" +
		"Pass the prompt as token IDs (--tokens) or as text (--text). Text must be exactly what the model receives. " +
		"For a chat, pass the request body and --tokenize-url, so that vLLM applies the chat template. Or apply the " +
		"template yourself and add --no-special-tokens."
	c.addModelFlags()
	c.addPromptFlags()
	c.Flags().StringVar(&instance, "instance", "",
		"ID of the engine or MP server to diagnose; the command explains why the prompt is not cached on that instance")
	c.Flags().String("consistency", "stale", "read consistency: stale (any replica's local state) or linearizable")
	return c
}

// printReasons prints a numbered list of the possible causes of a hit or miss, each with its advice.
func printReasons(w io.Writer, reasons replica.Reasons) {
	for i, reason := range reasons {
		rowf(w, "%d. %s: %s", i+1, reason.Code, reason.Detail)
		row(w, "   "+routesToCommands(reason.Advice))
	}
}

// printDiagnosis prints the controller's diagnosis of a prompt: the causes, the matches for each hash profile, and the
// workers that hold any of the prompt's chunks.
func printDiagnosis(w io.Writer, diagnosis httpapi.Diagnosis) {
	printReasons(w, diagnosis.Reasons)
	row(w)
	unmatchedProfiles := 0
	headerPrinted := false
	for _, profile := range diagnosis.Profiles {
		if profile.HitChunks == 0 && !profile.InUse {
			unmatchedProfiles++
			continue
		}
		if !headerPrinted {
			row(w, "PROFILE", "CHUNK SIZE", "FOUND", "LOOKUPS", "INSTANCE", "LOCATION", "TOKENS", "NOTE")
			headerPrinted = true
		}
		found := fmt.Sprintf("%d of %d chunks", profile.HitChunks, profile.FullChunks)
		lookups := "not tried"
		switch {
		case profile.InUse:
			lookups = "in use"
		case profile.Tried:
			lookups = "tried"
		}
		if len(profile.Instances) == 0 {
			row(w, profile.Profile, profile.ChunkSize, found, lookups, "-", "-", 0, "")
		}
		for _, instance := range profile.Instances {
			note := ""
			switch {
			case instance.Suspect:
				note = "suspect"
			case instance.Lossy:
				note = "events lost"
			}
			row(w, profile.Profile, profile.ChunkSize, found, lookups,
				instance.Instance, instance.Location, instance.Tokens, note)
		}
	}
	if unmatchedProfiles > 0 {
		rowf(w, "other hash profiles with no match for the %d tokens: %d", diagnosis.Tokens, unmatchedProfiles)
	}
	if len(diagnosis.Holders) == 0 {
		return
	}
	row(w)
	row(w, "INSTANCE", "WORKER", "LOCATION", "PROFILE", "CHUNK SIZE", "PREFIX CHUNKS", "ALL CHUNKS", "FIRST CHUNK")
	for _, holder := range diagnosis.Holders {
		row(w, holder.Instance, holder.Worker, holder.Location, holder.Profile, holder.ChunkSize,
			holder.Prefix, holder.Chunks, holder.First+1)
	}
}

// diagnoseServers prints the coordinator's diagnosis of a prompt: the causes, then the MP servers and vLLM engines that
// have a prefix of it. If instance is not empty, the diagnosis is about that MP server.
func (c *clientCommand) diagnoseServers(tokens []int64, instance string) error {
	body := c.selector.requestFields()
	body["token_ids"] = tokens
	if instance != "" {
		body["instance_id"] = instance
	}
	raw, err := c.postQuery(replica.Servers, "/directory/diagnose"+c.consistencyQuery(), body)
	return printResponse(c, raw, err, func(w io.Writer, diagnosis api.Diagnosis) {
		printReasons(w, diagnosis.Reasons)
		if len(diagnosis.Holders) > 0 {
			row(w)
			row(w, "MP SERVER", "TOKENS", "MODEL", "RANKS", "TENANT")
		}
		for _, holder := range diagnosis.Holders {
			row(w, cmp.Or(holder.Instance, "(shared pool) "+holder.Backend), holder.Tokens,
				holder.Model+tagSet(holder.Tags.Map()).formatWithPrefix(" "), holder.World, cmp.Or(holder.Salt, "-"))
		}
		if len(diagnosis.Engines) > 0 {
			row(w)
			row(w, engineColumns()...)
		}
		for _, engine := range diagnosis.Engines {
			row(w, engineCells(engine)...)
		}
	})
}
