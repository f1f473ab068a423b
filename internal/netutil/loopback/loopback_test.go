package loopback

import "testing"

func TestIs(t *testing.T) {
	for host, want := range map[string]bool{
		"127.0.0.1": true, "127.8.9.10": true, "::1": true, "[::1]": true, "0.0.0.0": true, "::": true,
		"::ffff:127.0.0.1": true, "LocalHost": true, "mp.localhost.": true,
		"10.0.0.1": false, "fe80::1%eth0": false, "mp_server": false, "localhost.example": false, "": false,
	} {
		if Is(host) != want {
			t.Errorf("%q: %t", host, !want)
		}
	}
	if HostID() == "" {
		t.Error("this machine has no name")
	}
}
