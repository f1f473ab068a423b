// Package mpfsm defines the Raft log entries and the snapshot section for the state of MP servers. The state
// itself is a directory.Directory. Plane connects it to the state machine in package fsm.
//
// Usage:
//
//	dir := &directory.Directory{}
//	state := fsm.New(fsm.Options{Planes: []fsm.Plane{mpfsm.Plane{Directory: dir}}})
//	applied, err := node.Submit(ctx, mpfsm.EncodeRegister(r, 0))
//	registered, err := mpfsm.DecodeRegistered(applied.Result)
//	applied, err = node.Submit(ctx, mpfsm.EncodeReportsAt(dir, now, batches))
//	verdicts, err := mpfsm.DecodeVerdicts(applied.Result)
//
// The files entry_*.go have the log entries, and the files snapshot*.go have the snapshot blocks. A function that takes
// a *codec.Fields describes a wire format once for both directions: it decodes if the field In is set, and encodes
// otherwise. fsm/FORMATS.md, "The coordinator plane", specifies the bytes, and docs/glossary.md defines the terms.
package mpfsm
