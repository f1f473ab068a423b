package api

import (
	"slices"
	"testing"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/kafka"
	"github.com/kvctrl/kvctrl/internal/health/problem"
)

func TestStatus_BlamesKafkaInsteadOfTheServers(t *testing.T) {
	refused := kafka.Health{Error: "refused"}
	missing := kafka.Health{Error: "unknown topic", TopicMissing: true}
	for name, tc := range map[string]struct {
		health    kafka.Health
		hasChunks bool
		want      []string // the codes of the problems
	}{
		"a wrong broker address":          {health: refused, hasChunks: true, want: []string{"kafka_unreadable"}},
		"the same with an idle server":    {health: refused, want: []string{"kafka_unreadable"}},
		"a topic that does not exist yet": {health: missing},
		"a wrong topic":                   {health: missing, hasChunks: true, want: []string{"kafka_unreadable"}},
		"a server that does not publish":  {hasChunks: true, want: []string{"no_events"}},
	} {
		t.Run(name, func(t *testing.T) {
			configure := func(o *Options) {
				o.Probe = func(string) client.ProbeResult { return client.ProbeResult{HasL1Keys: tc.hasChunks} }
			}
			withReplicas(t, 1, func(t *testing.T, c *replicas) {
				r := c.all[0]
				check := func() []problem.Finding { return r.api.kafkaProblems(tc.health) }
				r.api.AddLeaderCheck(check)
				const registration = `{"instance_id":"a","ip":"h","http_port":1,"chunk_size":4}`
				want(t, r.send(t, "POST", "/instances", registration), 200, "")
				var got []string
				for _, f := range append(check(), r.api.checkServers(r.api.takeSample())...) {
					if f.Urgent {
						got = append(got, f.Code)
					}
				}
				if !slices.Equal(got, tc.want) {
					t.Errorf("got the problems %q, want %q", got, tc.want)
				}
				unreadable := slices.Contains(tc.want, "kafka_unreadable")
				if got := r.api.kafkaBlocks(tc.health, false); got != unreadable {
					t.Errorf("got blocked events %t, want %t", got, unreadable)
				}
				if got := r.api.kafkaBlocks(tc.health, true); got != (len(tc.want) > 0) {
					t.Errorf("got blocked events %t before the topic has been applied", got)
				}
			}, configure)
		})
	}
}
