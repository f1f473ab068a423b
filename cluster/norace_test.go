//go:build !race

package cluster

import "testing"

// These tests are skipped only under the race detector; see race_test.go.
func skipAddressChangeUnderRace(*testing.T) {}
func skipManyTimersUnderRace(*testing.T)    {}
