package cli

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cluster"
	"github.com/kvctrl/kvctrl/httpapi/replica"
	"github.com/kvctrl/kvctrl/internal/encoding/suggest"
)

// This file explains errors about unknown instances and replicas. As with shell completions, the placeholders in a
// command's usage line say which arguments are names.

// unknownNameError is an error of the CLI's own about a name that the cluster does not know.
type unknownNameError struct{ error }

// addNameSuggestions passes the command's errors through suggestName.
func (c *clientCommand) addNameSuggestions() {
	run := c.RunE
	c.RunE = func(cmd *cobra.Command, args []string) error { return c.suggestName(run(cmd, args), args) }
}

// suggestName adds a hint to err if the cluster does not know a name on the command line: the name that was probably
// meant, or the command that applies to its kind. It returns any other err, including nil, unchanged.
func (c *clientCommand) suggestName(err error, args []string) error {
	isNotFound := asResponseError(err).status == http.StatusNotFound && !isUnknownRoute(err)
	if !isNotFound && !errors.As(err, new(unknownNameError)) {
		return err
	}
	var instances, nodes []string
	placeholders, _ := argumentNames(c.Use)
	for i, arg := range args[:min(len(args), len(placeholders))] {
		// For example, "[INSTANCE[/LOCATION]]" becomes "INSTANCE".
		placeholder, _, _ := strings.Cut(strings.Trim(placeholders[i], "[]"), "[")
		switch placeholder {
		case "INSTANCE", "FROM", "TO":
			instances = append(instances, arg)
		case "NODE":
			nodes = append(nodes, arg)
		}
	}
	for _, name := range []string{"instance", "prefetch-to"} {
		if f := c.Flags().Lookup(name); f != nil && f.Changed {
			instances = append(instances, f.Value.String())
		}
	}
	if len(instances)+len(nodes) == 0 || len(c.replicas) == 0 {
		return err
	}
	known := c.listNames()
	var hints []string
	for _, name := range instances {
		hints = append(hints, known.instanceHint(c.Name(), name))
	}
	for _, name := range nodes {
		hints = append(hints, known.nodeHint(c.Name(), name))
	}
	for _, hint := range slices.DeleteFunc(hints, func(hint string) bool { return hint == "" }) {
		err = fmt.Errorf("%w; %s", err, hint)
	}
	return err
}

// clusterNames are the names that a cluster knows.
type clusterNames struct {
	instances   []string            // MP servers and in-process engines
	serversByIP map[string][]string // the MP servers at each address
	nodes       []string            // replicas
}

// listNames asks the cluster for its names. It leaves out a plane that does not respond.
func (c *clientCommand) listNames() clusterNames {
	known := clusterNames{serversByIP: map[string][]string{}}
	servers, _ := decodeResponse[serverList](c.get(replica.Servers, "/instances"))
	for _, server := range servers.Instances {
		known.instances = append(known.instances, server.ID)
		known.serversByIP[server.IP] = append(known.serversByIP[server.IP], server.ID)
	}
	if c.preferredReplica().Workers > 0 {
		listEngines := c.lister(replica.Engines, "/instances", "instances", "instance_id")
		known.instances = append(known.instances, listEngines()...)
	}
	known.nodes = nodeIDs(c.preferredReplica().Nodes)
	return known
}

func nodeIDs(nodes []cluster.NodeStatus) (ids []string) {
	for _, node := range nodes {
		ids = append(ids, node.NodeID)
	}
	return ids
}

// instanceHint returns the hint for an argument that should name an instance, or "".
func (n clusterNames) instanceHint(command, name string) string {
	instance, _, _ := strings.Cut(name, "/") // The rest may be a worker or a location.
	switch {
	case slices.Contains(n.instances, name) || slices.Contains(n.instances, instance):
		return ""
	case hasWildcards(name):
		return "only delete, pin, unpin, pins and instances take a pattern"
	case slices.Contains(n.nodes, name) && command == "forget":
		return fmt.Sprintf("%q is a replica, which kvctrld leave removes", name)
	case slices.Contains(n.nodes, name):
		return fmt.Sprintf("%q is a replica, not an instance", name)
	case len(n.serversByIP[name]) == 1:
		return fmt.Sprintf("did you mean %q, which has this address?", n.serversByIP[name][0])
	}
	return didYouMean(name, n.instances)
}

// nodeHint returns the hint for an argument that should name a replica, or "".
func (n clusterNames) nodeHint(command, name string) string {
	switch {
	case slices.Contains(n.nodes, name):
		return ""
	case slices.Contains(n.instances, name) && command == "leave":
		return fmt.Sprintf("%q is an instance, which kvctrld forget removes", name)
	case slices.Contains(n.instances, name):
		return fmt.Sprintf("%q is an instance, not a replica", name)
	}
	return didYouMean(name, n.nodes)
}

// minAbbreviation is the length from which the start of a generated ID counts as an abbreviation.
const minAbbreviation = 4

// didYouMean suggests the only name that word abbreviates or misspells. It returns "" if there is none or several: in
// a fleet of numbered servers, a wrong number is equally close to all of them.
func didYouMean(word string, names []string) string {
	candidates := slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		isAbbreviation := len(word) >= minAbbreviation && strings.HasPrefix(name, word)
		return !strings.EqualFold(name, word) && !isAbbreviation
	})
	if len(candidates) != 1 {
		// suggest.Name returns the first of several equally close names. A search in reverse order reveals a tie.
		first, isClose := suggest.Name(word, names)
		backward := slices.Clone(names)
		slices.Reverse(backward)
		if last, _ := suggest.Name(word, backward); !isClose || first != last {
			return ""
		}
		candidates = []string{first}
	}
	return fmt.Sprintf("did you mean %q?", candidates[0])
}
