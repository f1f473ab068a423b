// Package leaks finds goroutines that the tests of a package leave behind.
//
// Callers: the TestMain of packages that start goroutines.
package leaks

import (
	"time"

	"go.uber.org/goleak"
)

// patience is for a machine that does much else; goroutines that end never use it up.
const patience = time.Minute

// Main runs the tests, as TestMain, and fails if a goroutine is left. By itself, goleak gives those that are about
// to end half a second.
func Main(m goleak.TestingM) { goleak.VerifyTestMain(patient{m}) }

type patient struct{ goleak.TestingM }

func (p patient) Run() int {
	code := p.TestingM.Run()
	for began := time.Now(); code == 0 && goleak.Find() != nil && time.Since(began) < patience; {
		time.Sleep(10 * time.Millisecond)
	}
	return code
}
