package cli

import (
	"context"
	"errors"
	"fmt"
	"net/http"

	"github.com/spf13/cobra"

	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/settings"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/simrouter"
	"github.com/kvctrl/kvctrl/cmd/kvctrld/internal/values"
)

// This file has the router of the simulate command.

// The values of --routing.
const (
	routingSticky     = "sticky"
	routingCacheAware = "cache-aware"
	routingRoundRobin = "round-robin"
)

// addRoutingFlags adds the flags that choose how requests reach the simulated instances.
func (s *simulation) addRoutingFlags(cmd *cobra.Command) {
	cmd.Flags().StringVar(&s.routing, "routing", routingSticky, "how conversations are routed: "+
		"sticky (usually to the same instance as before), cache-aware (by a lookup in kvctrl) or round-robin")
	cmd.Flags().StringSliceVar(&s.lookupURLs, "lookup-url", nil, "comma-separated URLs to which the router sends "+
		"lookups (default: --coordinator for MP servers, http://127.0.0.1:9000 for engines)")
}

// checkRouting validates the routing flags, and fills in their defaults.
func (s *simulation) checkRouting() (err error) {
	if s.routing, err = settings.Choice(routingSticky, routingCacheAware, routingRoundRobin)(s.routing); err != nil {
		return fmt.Errorf("--routing: %w", err)
	}
	switch {
	case s.routing == routingSticky && len(s.lookupURLs) > 0:
		return errors.New("--lookup-url needs --routing cache-aware or round-robin")
	case len(s.lookupURLs) == 0 && s.simulateMP:
		return nil // runServers uses --coordinator.
	case len(s.lookupURLs) == 0:
		s.lookupURLs = []string{"http://127.0.0.1:9000"}
	}
	if s.lookupURLs, err = values.Each(values.ParseRESTURL)(s.lookupURLs); err != nil {
		return fmt.Errorf("--lookup-url: %w", err)
	}
	return nil
}

// loadFunc sends requests to a fleet at the given rate until ctx ends.
type loadFunc = func(ctx context.Context, perSecond float64)

// routedLoad returns the load for --routing: sticky itself, or a router that calls serve for each request. It fails if
// a cache-aware router cannot look up prompts, because that router would silently route by load alone.
func (s *simulation) routedLoad(ctx context.Context, sticky loadFunc, serve func(int, []int64)) (loadFunc, error) {
	if s.routing == routingSticky {
		return sticky, nil
	}
	tlsConfig, err := s.tls.loadConfig()
	if err != nil {
		return nil, configError(err)
	}
	token, err := ownToken("")
	if err != nil {
		return nil, err
	}
	replicas := &simrouter.Replicas{
		URLs: s.lookupURLs, Token: token, Client: &http.Client{Transport: &http.Transport{TLSClientConfig: tlsConfig}},
	}
	o := simrouter.Options{
		Index:      simrouter.EngineIndex{Replicas: replicas},
		RoundRobin: s.routing == routingRoundRobin,
		Serve:      serve,
		Recurring:  s.engines.Worker.Keep,
		ChunkSize:  s.servers.ChunkSize,
		Seed:       s.engines.Seed,
	}
	if s.simulateMP {
		o.Index = simrouter.ServerIndex{Replicas: replicas, Model: s.servers.Model, Salt: s.servers.Salt}
	}
	for i := range s.engines.Instances {
		o.Instances = append(o.Instances, fmt.Sprint(s.engines.Name, i))
	}
	if !o.RoundRobin {
		if _, err := o.Index.Find(ctx, []int64{0}); err != nil && ctx.Err() == nil {
			return nil, fmt.Errorf("the router cannot look up prompts; check --lookup-url: %w", err)
		}
	}
	return func(ctx context.Context, perSecond float64) { simrouter.Run(ctx, o, perSecond) }, nil
}
