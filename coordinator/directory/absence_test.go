package directory

import "testing"

func TestDeregister_RemovesL1AndKeepsAcceptingL2Events(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 1), noChunkSize)
	d.Apply(process(100).batch(1, declaresCapacity(1000, 1)))
	d.Apply(process(100).batch(2))
	d.Apply(process(100).batch(3, inL2))
	expectEqual(t, "capacities before the deregistration", len(d.Capacities()), 1)

	expectEqual(t, "result of Deregister", d.Deregister("i1", 1, timeZero), true)
	expectEqual(t, "placements after the deregistration", placements(d), "3 l2 i1")
	expectEqual(t, "capacities after the deregistration", len(d.Capacities()), 0)
	expectEqual(t, "streams after the deregistration", len(d.Streams()), 0)
	expectEqual(t, "delayed L1 store", d.Apply(process(100).batch(4)), Stale)
	expectEqual(t, "delayed L2 store", d.Apply(process(100).batch(5, inL2)), Applied)
	expectEqual(t, "delayed L1 capacity", d.Apply(process(100).batch(6, declaresCapacity(1000, 2))), Stale)
	expectEqual(t, "delayed L2 capacity", d.Apply(process(100).batch(7, inL2, declaresCapacity(1000, 2))), Stale)
	expectEqual(t, "streams after the delayed batches", d.Streams(),
		[]Stream{{Instance: "i1", Incarnation: 100, Seq: 7}})

	expectEqual(t, "same process registers again", d.Register(newRegistration("i1", 2), noChunkSize), RegisterResult{})
	expectEqual(t, "L1 store after that registration", d.Apply(process(100).batch(8)), Applied)
	expectEqual(t, "gap after that registration", d.Streams()[0].Gap, true)

	d.Deregister("i1", 2, timeZero)
	expectEqual(t, "L1 store of an unregistered new process", d.Apply(process(200).batch(1)), Applied)
	expectEqual(t, "placements of the new process", placements(d), "1 l1 i1, 3 l2 i1, 5 l2 i1")
	expectEqual(t, "result of Deregister without a registration", d.Deregister("i1", anyRegistration, timeZero), false)
	expectEqual(t, "capacity after that Deregister",
		d.Apply(process(200).batch(2, inL2, declaresCapacity(1000, 1))), Stale)
	expectEqual(t, "placements after that Deregister", placements(d), "3 l2 i1, 5 l2 i1")
}

func TestDeregister_RejectsDelayedFirstBatchForOneDay(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 1), noChunkSize)
	d.Deregister("i1", 1, timeZero)
	expectEqual(t, "first L1 store", d.Apply(process(100).batch(1)), Stale)
	expectEqual(t, "second L1 store", d.Apply(process(100).batch(2)), Stale)
	expectEqual(t, "L2 store", d.Apply(process(100).batch(3, inL2)), Applied)
	expectEqual(t, "L1 store of a new process", d.Apply(process(101).batch(1)), Applied)
	expectEqual(t, "placements", placements(d), "1 l1 i1, 3 l2 i1")

	d.Register(newRegistration("i3", 3), noChunkSize)
	d.Deregister("i3", 3, timeZero)
	d.Expire(nil, nil, 23*hour)
	expectEqual(t, "L1 store after 23 hours", d.Apply(process(100).batch(1, fromServer("i3"))), Stale)
	expectEqual(t, "HasExpiredStreams after 24 hours", d.HasExpiredStreams(24*hour), true)
	d.Expire(nil, nil, 24*hour)
	expectEqual(t, "L1 store after 24 hours", d.Apply(process(100).batch(1, fromServer("i3"))), Applied)
}

func TestExpire_HidesL1UntilTheServerReturnsOrAnHourPasses(t *testing.T) {
	d := &Directory{}
	d.Register(newRegistration("i1", 1), noChunkSize)
	d.Apply(process(100).batch(1, declaresCapacity(1000, 1)))
	d.Apply(process(100).batch(2))
	d.Apply(process(100).batch(3, inL2))
	d.Apply(process(1).batch(1, fromServer("i2")))
	reporters := d.ActiveReporters()
	expectEqual(t, "active reporters", len(reporters), 2)

	d.Expire([]uint64{1}, reporters, 0)
	expectEqual(t, "placements after both servers expire", placements(d), "3 l2 i1")
	expectEqual(t, "capacities after both servers expire", len(d.Capacities()), 0)
	expectEqual(t, "new batch of i1", d.Apply(process(100).batch(4)), Applied)
	expectEqual(t, "placements after i1 returns", placements(d), "2 l1 i1, 3 l2 i1, 4 l1 i1")
	expectEqual(t, "repeated batch of i2", d.Apply(process(1).batch(1, fromServer("i2"))), Duplicate)
	expectEqual(t, "placements after the duplicate", placements(d), "2 l1 i1, 3 l2 i1, 4 l1 i1")
	d.Register(newRegistration("i2", 2), noChunkSize)
	expectEqual(t, "placements after i2 registers", placements(d), "1 l1 i2, 2 l1 i1, 3 l2 i1, 4 l1 i1")

	// Neither server expires: i1 has reported since the leader's decision, and i2 is registered.
	outdatedReporters := d.ActiveReporters()
	d.Apply(process(100).batch(5))
	d.Expire(nil, outdatedReporters, hour)
	expectEqual(t, "placements after an outdated expiry", placements(d),
		"1 l1 i2, 2 l1 i1, 3 l2 i1, 4 l1 i1, 5 l1 i1")

	// Both servers expire. Only i2 returns within the retention period.
	d.Expire([]uint64{2}, d.ActiveReporters(), 2*hour)
	d.Expire(nil, nil, 3*hour-1)
	d.Register(newRegistration("i2", 3), noChunkSize)
	d.Expire(nil, nil, 3*hour)
	expectEqual(t, "batch of i1 after an hour", d.Apply(process(100).batch(6)), Applied)
	expectEqual(t, "placements after an hour", placements(d), "1 l1 i2, 3 l2 i1, 6 l1 i1")
}
