package client

import (
	"context"
	"encoding/json"
	"net/http"
	"regexp"

	"github.com/kvctrl/kvctrl/coordinator/directory"
)

// versionSyntax admits the versions of Python packages, and nothing that could disturb a terminal.
var versionSyntax = regexp.MustCompile(`^[0-9][0-9A-Za-z.+!_-]{0,63}$`)

// version returns a server's version of LMCache, or "" if it is unknown. isFinal is false if asking again may help.
func (c *Client) version(ctx context.Context, server directory.Server) (version string, isFinal bool) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	resp, err := c.roundTrip(ctx, server, http.MethodGet, "/lmc_version", nil, nil)
	if err != nil || resp.status != http.StatusOK {
		return "", resp.status == http.StatusNotFound
	}
	if json.Unmarshal(resp.body, &version) != nil || !versionSyntax.MatchString(version) {
		return "", true
	}
	return version, true
}
