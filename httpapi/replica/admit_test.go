package replica

import (
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/kvctrl/kvctrl/httpapi/internal/admission"
	"github.com/kvctrl/kvctrl/httpapi/rest"
	"github.com/kvctrl/kvctrl/internal/syncutil/share"
)

func TestTargetOf(t *testing.T) {
	move := Route{Targets: []string{"from", "to"}}
	for body, want := range map[string]share.Target{
		`{"from":"a","to":"b"}`:                                   {Member: "a", Partner: "b"},
		`{"tokens":[1,2], "to": [ "b","cpu"], "from":["\u0061"]}`: {Member: "a", Partner: "b"},
		`{"from":"a","to":"b","tokens":[1,`:                       {Member: "a", Partner: "b"},
		`{"from":"a","tokens":[1,`:                                {Member: "a"},
		`{"from":[],"to":null}`:                                   {},
		`{"from":"a","to":"b`:                                     {Member: "a"},
	} {
		if got := move.targetOf([]byte(body)); got != want {
			t.Errorf("%s: got %q, want %q", body, got, want)
		}
	}
}

func TestAdmission_HungTargetBlocksOnlyItsOwnCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Server{Server: &rest.Server{Options: rest.Options{MaxBody: 1 << 20, MaxBodies: 1 << 20}}}
		s.commandMemory = admission.NewBudget()
		pin, lookup := Route{Command: true, Targets: []string{"instance_id"}}, Route{}
		prompt := `{"tokens":[` + strings.Repeat("1,", 20_000) + `1],`
		send := func(rt Route, instance string, takes time.Duration) error {
			r := httptest.NewRequest("POST", "/?timeout=5s", strings.NewReader(prompt+`"instance_id":"`+instance+`"}`))
			return s.withRouteBody(httptest.NewRecorder(), r, rt, func([]byte) error {
				time.Sleep(takes)
				return nil
			})
		}
		burst := func(n int, instance string, takes time.Duration) chan error {
			results := make(chan error, n)
			for range n {
				go func() { results <- send(pin, instance, takes) }()
			}
			synctest.Wait()
			return results
		}

		hung := burst(600, "hung", time.Minute)
		if len(hung) == 0 {
			t.Error("no command for the hung engine was refused at once")
		}
		if err := send(lookup, "hung", 0); err != nil {
			t.Errorf("lookup: got %v, want success", err)
		}
		healthy := burst(200, "healthy", 10*time.Millisecond)
		for range cap(healthy) {
			if err := <-healthy; err != nil {
				t.Errorf("pin on the healthy engine: got %v, want success", err)
			}
		}
		decoded := 0
		for range cap(hung) {
			if err := <-hung; err == nil {
				decoded++
			} else if p := rest.ProblemOf(err); p.Code != rest.CodeBusy || !strings.Contains(p.Detail, `"hung"`) {
				t.Errorf("pin on the hung engine: got %s %q, want busy with its name", p.Code, p.Detail)
			}
		}
		if decoded == 0 || decoded > 70 {
			t.Errorf("got %d decoded prompts for the hung engine, want 1 to 70", decoded)
		}
	})
}
