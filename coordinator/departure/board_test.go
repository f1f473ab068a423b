package departure

import (
	"encoding/json"
	"testing"
)

// Replicas of different releases exchange notices, in which the registration ID is called Lease.
func TestDeparture_ReadsTheRegistrationIDOfANotice(t *testing.T) {
	var d Departure
	if err := json.Unmarshal([]byte(`{"Server": {"ID": "mp-1", "Lease": 7}}`), &d); err != nil {
		t.Fatal(err)
	}
	if d.Server.ID != "mp-1" || d.Server.RegistrationID != 7 {
		t.Errorf("got %+v, want mp-1 with registration ID 7", d.Server)
	}
}
