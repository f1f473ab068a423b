package jobs_test

// promptSpan is the test prompts with the numbers from first to last, inclusive.
type promptSpan struct{ first, last int }

func promptRange(first, last int) promptSpan { return promptSpan{first: first, last: last} }

func onePrompt(number int) promptSpan { return promptRange(number, number) }

// serverGroup is some servers of a fleet. It holds a prompt if at least one of them has a permanent copy in L1.
type serverGroup struct {
	f       *fleet
	servers []int
}

// onServer selects one server by its index.
func (f *fleet) onServer(server int) serverGroup { return f.onServers(server) }

func (f *fleet) onServers(servers ...int) serverGroup { return serverGroup{f: f, servers: servers} }

// store gives each server permanent copies of the prompts, and waits for its report.
func (g serverGroup) store(p promptSpan) {
	for _, server := range g.servers {
		g.f.Store(server, p.first, p.last)
	}
}

// count returns how many of the prompts the group holds.
func (g serverGroup) count(p promptSpan) int { return g.f.CountHeld(p.first, p.last, g.servers...) }

// wantCount checks how many of the prompts the group holds.
func (g serverGroup) wantCount(want int, p promptSpan) {
	g.f.t.Helper()
	g.f.WantHeld(p.first, p.last, want, g.servers...)
}

// wantAll checks that the group holds all of the prompts.
func (g serverGroup) wantAll(p promptSpan) {
	g.f.t.Helper()
	g.f.WantHeld(p.first, p.last, p.last-p.first+1, g.servers...)
}
