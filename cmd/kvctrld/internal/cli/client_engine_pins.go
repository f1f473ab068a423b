package cli

import (
	"fmt"
	"net/url"
	"time"

	"github.com/kvctrl/kvctrl/httpapi"
	"github.com/kvctrl/kvctrl/httpapi/replica"
)

// enginePinRequest returns the body of a pin on an in-process engine. A ttl of 0 means no expiry.
func (c *clientCommand) enginePinRequest(args []string, ttl time.Duration) (map[string]any, error) {
	body, err := c.locationRequest(args)
	if err != nil || ttl == 0 {
		return body, err
	}
	body["ttl_seconds"] = ttl.Seconds()
	return body, c.checkReleasesPins(body["instance_id"].(string))
}

// unpinAllRequest returns the body of an unpin of all pins in INSTANCE[/LOCATION].
func (c *clientCommand) unpinAllRequest(target string) (map[string]any, error) {
	instance, location, err := c.parseTarget(target)
	body := map[string]any{"instance_id": instance, "all": true}
	if instance != target {
		body["location"] = location
	}
	return body, err
}

// checkReleasesPins returns an error unless the cluster reports that an engine can end a pin. Replicas check this
// too, but those before 0.11.0 would ignore the TTL, and pin forever.
func (c *clientCommand) checkReleasesPins(instance string) error {
	response, err := c.get(replica.Engines, "/controller/workers?instance_id="+url.QueryEscape(instance))
	list, err := decodeResponse[httpapi.Workers](response, c.explainWrongPlane(err, replica.Engines, instance))
	for _, worker := range list.Workers {
		if !worker.ReleasesPins {
			return fmt.Errorf("nothing was pinned, because engine %q would ignore --ttl: it needs version 0.11 or "+
				"later of the plugin kvctrl-lmcache, and a cluster at format level 10 (plugin_required)", instance)
		}
	}
	return err
}
