// Package leaks finds goroutines that the tests of a package leave behind.
package leaks

import (
	"time"

	"go.uber.org/goleak"
)

// patience is how long goroutines may take to end. It is generous, because the machine may be heavily loaded.
const patience = time.Minute

// Main runs the tests from a TestMain, and fails if a goroutine is left afterward. It waits longer than goleak, which
// allows only half a second.
func Main(m goleak.TestingM) { goleak.VerifyTestMain(patient{m}) }

// patient runs the tests, and then waits for their goroutines to end.
type patient struct{ goleak.TestingM }

func (p patient) Run() int {
	code := p.TestingM.Run()
	for began := time.Now(); code == 0 && goleak.Find() != nil && time.Since(began) < patience; {
		time.Sleep(10 * time.Millisecond)
	}
	return code
}
