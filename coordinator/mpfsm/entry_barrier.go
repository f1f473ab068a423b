package mpfsm

// EncodeBarrier returns an entry that changes nothing. Committing it proves that the proposer is the
// leader and has applied all earlier entries.
//
// The entry deregisters the empty server ID, which no server can have. Every release that serves
// MP servers can therefore apply it.
func EncodeBarrier() []byte {
	const registrationID = 1 // any value except 0, which matches every registration
	return EncodeDeregister("", registrationID, 0)
}
