package vanished

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/kvctrl/kvctrl/registry"
)

const expiryDelay = 40 * time.Second

// fleet plays the directory and the leader for a Matcher, one second at a time.
type fleet struct {
	matcher  Matcher
	now      registry.Micros
	members  []Member
	records  []Server
	departed []string
	crashes  map[string]registry.Micros // time of the crash of each server that has not expired yet
}

// run performs comma-separated steps: "+ID" or "+ID@ADDRESS" registers, "-ID" deregisters, "!ID" crashes, "failover"
// replaces the Matcher, and a duration passes.
func (f *fleet) run(t *testing.T, steps string) {
	for step := range strings.SplitSeq(steps, ", ") {
		id, address, hasAddress := strings.Cut(step[1:], "@")
		switch step[0] {
		case '+':
			if !hasAddress {
				address = fmt.Sprint(id, f.now)
			}
			f.remove(id)
			f.members = append(f.members, Member{ID: id, Address: address, RegisteredAt: f.now})
		case '-':
			f.remove(id)
			f.departed = append(f.departed, id)
		case '!':
			f.crashes[id] = f.now
		case 'f':
			f.matcher = Matcher{Delay: expiryDelay}
		default:
			duration, err := time.ParseDuration(step)
			if err != nil {
				t.Fatal(err)
			}
			tick := max(time.Second, duration/1000)
			for range duration / tick {
				f.pass(tick)
			}
		}
		f.now++
	}
}

func (f *fleet) remove(id string) {
	f.members = slices.DeleteFunc(f.members, func(m Member) bool { return m.ID == id })
	f.records = slices.DeleteFunc(f.records, func(s Server) bool { return s.ID == id })
	f.departed = slices.DeleteFunc(f.departed, func(departed string) bool { return departed == id })
	delete(f.crashes, id)
}

func (f *fleet) pass(d time.Duration) {
	f.now += registry.Micros(d.Microseconds())
	for _, m := range slices.Clone(f.members) {
		if at, crashed := f.crashes[m.ID]; crashed && f.now-at >= registry.Micros(expiryDelay.Microseconds()) {
			f.remove(m.ID)
			f.records = append(f.records,
				Server{ID: m.ID, Address: m.Address, RegisteredAt: m.RegisteredAt, LastSeen: at})
		}
	}
	for _, record := range f.matcher.Ended(f.members, f.records, f.departed, f.now) {
		f.remove(record.ID)
	}
}

// Each case has steps in the notation of fleet.run, and the IDs of the servers that remain vanished afterward.
func TestMatcher(t *testing.T) {
	const settled = "+a@1, +b@2, +c@3, 1h, "
	const randomID = "3f2b8c1e-7a4d-4e5f-9b6a-0c1d2e3f4a5b"
	for _, tt := range []struct{ name, steps, want string }{
		{"crash", settled + "!a", "a"},
		{"crash right after the fleet started", "+a, +b, 2s, +c, !a", "a"},
		{"crash soon after a slow start", "+a, 20s, +b, 20s, +c, 10s, !a", "a"},
		{"crash some time after a scale-out", settled + "+d, 3m, !a", "a"},
		{"crash after a rollout", settled + "-a, 20s, +d, 5s, -b, 20s, +e, 5s, !c", "c"},
		{"crash after a rollout that starts servers first", settled + "+d, 20s, -a, 5s, !c", "c"},
		{"crash of the replacement", settled + "!a, 1m, +d, 1m, !d", "d"},
		{"crash, then a rolling restart", settled + "!a, 5m, -b, 20s, +b, -c, 5m, +c", "a"},
		{"crash, then a rollout with new IDs", settled + "!a, 5m, -b, 20s, +d, 5s, -c, +e", "a"},
		{"crash, then a restart in place with a new ID", settled + "!a, 5m, +d@2, -b", "a"},
		{"crash, then a scale-in", settled + "!a, 5m, -b", "a"},
		{"two crashes, one returns", settled + "!a, !b, 5m, +a", "b"},
		{"two crashes, one is replaced at its address", settled + "!a, 1m, !b, 5m, +d@1", "b"},
		{"two crashes, one is replaced before it expires", settled + "!a, 1s, !b, 10s, +d", "b"},
		{"two crashes, one is replaced, and the leader changes", settled + "!a, 1s, !b, 1m, +d, 5s, failover", "a"},
		{"another returns under a new leader", settled + "-b, 5s, failover, 5s, !a, 1m, +b", "a"},
		{"another returns just before the crash", settled + "-b, 5s, failover, 5s, +b, 5s, !a", "a"},
		{"another returns just before a failover", settled + "-b, 5s, +b, 5s, failover, !a", "a"},
		{"another returns hours later at its address", settled + "-b, 3h, !a, 1m, +b@1", "a"},
		{"forgotten", settled + "!a, !b, 5m, -a", "b"},

		{"replaced before it expires", settled + "!a, 10s, +d", ""},
		{"replaced a day later", settled + "!a, 24h, +d", ""},
		{"replaced under a new leader", settled + "!a, 5m, failover, 5s, +d", ""},
		{"replaced just before a failover", settled + "!a, 10s, +" + randomID + ", 5s, failover", ""},
		{"replaced after a scale-in", settled + "-c, 2m, !a, 10s, +d", ""},
		{"replaced long after a scale-in", settled + "!a, 5m, -c, 1h, +d", ""},
		{"rollout that kills", settled + "!a, 10s, +d, !b, 10s, +e, !c, 10s, +f", ""},
		{"rollout that kills some", settled + "!a, 10s, +d, -b, 10s, +e, !c, 1m, +f", ""},
		{"rollout that kills all at once", settled + "!a, !b, !c, 2m, +d, +e, +f", ""},
		{"rollout that starts servers first and kills", settled + "+d, +e, 1m, !a, !b", ""},
		{"scale-in", settled + "-a, -b", ""},
		{"gone for a week", settled + "!a, 169h", ""},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := &fleet{matcher: Matcher{Delay: expiryDelay}, crashes: map[string]registry.Micros{}}
			f.run(t, tt.steps)
			for _, wait := range []string{"1m", "1h"} {
				f.run(t, wait)
				var got []string
				for _, record := range f.records {
					got = append(got, record.ID)
				}
				if strings.Join(got, " ") != tt.want {
					t.Errorf("%s later: got vanished servers %q, want %q", wait, got, tt.want)
				}
			}
		})
	}
}
