package cli

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/verify"
	"github.com/kvctrl/kvctrl/coordinator/api"
	"github.com/kvctrl/kvctrl/executor"
	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// This file has the verify command. Package verify makes the checks.

func newVerify() *clientCommand {
	var noMove bool
	c := newClientCommand("verify URL...", "check that vLLM servers give the same answers from the cache",
		func(c *clientCommand, args []string) error { return c.verify(args, noMove) })
	c.Long = "Checks running vLLM servers, in either of LMCache's modes. For each engine, it stores a few random " +
		"prompts, looks them up, and checks that the model's output is the same when LMCache serves all or part of " +
		"them. It also copies them between in-process engines that have P2P and the same model, and checks the " +
		"output there. On engines that read from their peers, it checks and times such reads too.\n\n" +
		"It is safe in production: it sends a few dozen short requests to each engine, one at a time, and deletes " +
		"nothing. If the servers have an API key, set VLLM_API_KEY.\n\n" +
		"The exit code is 0 if every engine has passed, and 1 if a check has failed or is inconclusive."
	c.Args = func(cmd *cobra.Command, args []string) error { return checkArguments(cmd, args[:min(len(args), 1)]) }
	c.SuggestFor = []string{"test", "validate"}
	c.Flags().BoolVar(&noMove, "no-move", false, "do not send commands that copy prompts between engines")
	return c
}

func (c *clientCommand) verify(args []string, noMove bool) error {
	urls, err := parseEngineURLs(args)
	if err != nil {
		return err
	}
	// Without a cluster, the index check is inconclusive, but the hit check still works.
	if err := c.connect(); errors.As(err, new(*exitError)) {
		return err
	}
	c.failedProbes = nil // Every request would warn of them, and kvctrld status reports them.

	var mu sync.Mutex
	line := progressLine{stdout: unescaped(c.OutOrStdout())}
	report, interruption := verify.Run(c.Context(), verify.Options{
		URLs: urls, APIKey: strings.TrimSpace(os.Getenv("VLLM_API_KEY")), Cluster: verifyCluster{c}, NoMove: noMove,
		Timeout: c.timeout,
		Progress: func(step string) {
			mu.Lock()
			defer mu.Unlock()
			if isTerminal(line.stdout) {
				line.show(escapeControl(step))
			} else {
				fmt.Fprintln(c.ErrOrStderr(), "kvctrld:", step)
			}
		},
	})
	line.clear()
	if c.jsonOutput {
		err = printJSON(c.OutOrStdout(), report)
	} else {
		printVerification(c.OutOrStdout(), report)
	}
	if interruption != nil {
		return errInterrupted
	}
	return errors.Join(err, verificationError(report))
}

// parseEngineURLs returns the distinct base URLs in the arguments, each of which may be a comma-separated list.
func parseEngineURLs(args []string) (urls []string, err error) {
	for _, arg := range values.ParseList(strings.Join(args, ",")) {
		url, err := values.ParseRESTURL(arg)
		if err != nil {
			return nil, usageErrorf("%q is not the URL of a vLLM server, such as http://10.0.0.5:8000", arg)
		}
		url = strings.TrimSuffix(url, "/v1") // OpenAI's clients use that URL.
		if !slices.Contains(urls, url) {
			urls = append(urls, url)
		}
	}
	if len(urls) == 0 {
		return nil, usageErrorf("missing argument URL")
	}
	return urls, nil
}

// verificationResults are the results of engines, from best to worst.
var verificationResults = []verify.Result{verify.Passed, verify.Inconclusive, verify.Failed}

// printVerification prints the worst engines last, where they remain on the screen, and then the count of each result.
func printVerification(w io.Writer, report verify.Report) {
	var counts []string
	for _, result := range verificationResults {
		count := 0
		for _, engine := range report.Engines {
			if engine.Result == result {
				printVerifiedEngine(w, engine)
				count++
			}
		}
		if count > 0 || result == verify.Passed {
			counts = append(counts, fmt.Sprint(count, " ", result))
		}
	}
	fmt.Fprintf(w, "Engines: %s\n", strings.Join(counts, ", "))
}

func printVerifiedEngine(w io.Writer, engine verify.EngineReport) {
	name := engine.Name()
	if engine.Model != "" {
		name += " (" + engine.Model + ")"
	}
	fmt.Fprintf(w, "%s: %s\n", name, engine.Result)
	width := 0
	for _, check := range engine.Checks {
		width = max(width, len(check.Result))
	}
	for _, check := range engine.Checks {
		fmt.Fprintf(w, "  %-7s  %-*s  %s\n", check.Name, width, check.Result, routesToCommands(check.Detail))
		if check.Advice != "" {
			fmt.Fprintf(w, "  %-7s  %-*s  %s\n", "", width, "", routesToCommands(check.Advice))
		}
	}
	fmt.Fprintln(w)
}

// verificationError names the first few engines that have not passed. It returns nil if there is none.
func verificationError(report verify.Report) error {
	const maxNames = 5
	var names []string
	for _, engine := range report.Engines {
		if engine.Result != verify.Passed {
			names = append(names, engine.Name())
		}
	}
	if len(names) == 0 {
		return nil
	}
	list := strings.Join(names[:min(len(names), maxNames)], ", ")
	if len(names) > maxNames {
		list += fmt.Sprintf(" and %d more", len(names)-maxNames)
	}
	return fmt.Errorf("not every engine has passed: see %s", list)
}

// verifyCluster implements verify.Cluster. Its requests end with the command's context.
type verifyCluster struct{ connected *clientCommand }

// command returns a copy of the command for one request, because a clientCommand is not safe for concurrent use.
func (v verifyCluster) command() *clientCommand {
	c := *v.connected
	client := *v.connected.client
	c.client = &client
	return &c
}

func (v verifyCluster) DiagnoseEngines(tokens []int64, instance string) (httpapi.Diagnosis, error) {
	body := map[string]any{"tokens": tokens, "cache_salt": verify.Tenant}
	if instance != "" {
		body["instance_id"] = instance
	}
	response, err := v.command().postQuery(replica.Engines, "/diagnose", body)
	return decodeResponse[httpapi.Diagnosis](response, asClusterError(err))
}

func (v verifyCluster) DiagnoseServers(tokens []int64) (api.Diagnosis, error) {
	response, err := v.command().postQuery(replica.Servers, "/directory/diagnose",
		map[string]any{"token_ids": tokens, "cache_salt": verify.Tenant})
	return decodeResponse[api.Diagnosis](response, asClusterError(err))
}

func (v verifyCluster) Workers() (httpapi.Workers, error) {
	response, err := v.command().get(replica.Engines, "/controller/workers")
	return decodeResponse[httpapi.Workers](response, asClusterError(err))
}

func (v verifyCluster) Copy(source, destination string, tokens []int64) error {
	c := v.command()
	c.allowForWorkers(executor.DefaultDeadline)
	_, err := c.mutate(replica.Engines, http.MethodPost, "/move", map[string]any{
		"event_id": c.newOperationID(), "tokens": tokens, "cache_salt": verify.Tenant, "should_copy": true,
		"old_position": []string{source, defaultLocation}, "new_position": []string{destination, defaultLocation},
	})
	return asClusterError(err)
}

// asClusterError converts the error of a request for package verify, which needs it on one line. It keeps nil.
func asClusterError(err error) error {
	if err == nil {
		return nil
	}
	response := asResponseError(err)
	return &verify.ClusterError{Status: response.status, Code: response.code,
		Detail: strings.Join(errorLines(err), " ")}
}
