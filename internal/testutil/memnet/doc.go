// Package memnet is an in-memory network with links that can be made to fail. It is for
// tests of several replicas in one process, especially in the virtual time of
// testing/synctest: a bubble's clock can advance whatever waits in it.
//
// It behaves like TCP between hosts that have names instead of addresses. Data arrives once
// and in order, or the connection breaks. The number of bytes in flight is limited; beyond
// that, the writer blocks. Faults apply to links in one direction:
//
//	n := memnet.New(seed)
//	a, b := n.Host("a"), n.Host("b")
//	l, err := b.Listen(ctx, "b:9400")
//	c, err := a.Dial(ctx, "b:9400")
//	n.Cut("a", "b")   // data from a is held, as if TCP retransmitted it; dials wait
//	n.Heal("a", "b")  // the held data arrives now
//	n.Resend(200*time.Millisecond) // or as late as TCP would send it again
//	n.Delay("a", "b", 20*time.Millisecond, 5*time.Millisecond)
//	n.Reset("a", "b") // connections between the two break at both ends
//	b.Down()          // like kill -9: connections break, dials are refused
//	b.Up()
//
// Establishing a connection needs both directions. If one direction of a connection is cut,
// the other still carries as many bytes as fit into the window, because no acknowledgements
// come back.
//
// Limits: no bandwidth limit, no packet loss (it would show as a delay), no timeout of idle
// connections. Everything in one network must be created in the same bubble, or outside of
// any.
//
// Concurrency: any goroutine may call anything. One mutex protects a network; it is held
// while at most Window bytes are copied.
package memnet
