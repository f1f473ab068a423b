package api

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/replica"
)

func TestAgentReport_BecomesAProblemOfItsServer(t *testing.T) {
	withReplicas(t, 1, func(t *testing.T, c *replicas) {
		r := c.all[0]
		report := func(id, body string) { want(t, r.send(t, "PUT", "/instances/"+id+"/agent", body), 200, "") }
		wantProblems := func(wantCodes ...string) {
			t.Helper()
			var status replica.Status
			if err := json.Unmarshal(r.send(t, "GET", "/admin/status", "").Body.Bytes(), &status); err != nil {
				t.Fatal(err)
			}
			var codes []string
			for _, p := range status.Problems {
				if p.Urgent && strings.Contains(p.Detail, "its agent") {
					codes = append(codes, p.Code)
				}
			}
			slices.Sort(codes)
			if !slices.Equal(codes, wantCodes) {
				t.Errorf("got the problems %+v, want %v", status.Problems, wantCodes)
			}
		}
		want(t, r.send(t, "PUT", "/instances/disk/agent", `{}`), 404, "")
		want(t, r.send(t, "POST", "/instances", registration("disk", "10.0.1.1", 8080)), 200, "")
		want(t, r.send(t, "POST", "/instances", registration("no-disk", "10.0.1.2", 8080)), 200, "")
		want(t, r.send(t, "POST", "/events", `{"batches":[{"instance_id":"disk","incarnation":1,"seq":1,"ts":1,`+
			`"event_type":"config","tier":"l2","backend":"fs","entries":[],"capacity_bytes":0,`+
			`"capacity_revision":1}]}`), 200, "")

		report("no-disk", `{"scan_error":"GET /status: connection refused"}`)
		wantProblems()
		report("disk", `{"backlog_seconds":90,"scan_error":"/cache does not respond"}`)
		wantProblems("agent_backlog", "scan_fails")
		report("disk", `{"backlog_seconds":90,"rejects_events":true}`)
		wantProblems("agent_rejects_events")
		report("disk", `{}`)
		wantProblems()

		report("disk", `{"backlog_seconds":90}`)
		want(t, r.send(t, "POST", "/instances", registration("disk", "10.0.1.1", 8080)), 200, "")
		wantProblems()
	})
}

func TestAgentReport_Expires(t *testing.T) {
	var reports agentReports
	now := time.Now()
	reports.put(1, agentReport{receivedAt: now})
	if len(reports.current(now.Add(agentReportTTL))) != 1 || len(reports.current(now.Add(2*agentReportTTL))) != 0 {
		t.Errorf("want a report to count for %s", agentReportTTL)
	}
}
