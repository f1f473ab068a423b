package chunks

// Footprints returns the footprint of each of the given servers, by server ID, over the chunks that were used in the
// windowMinutes before nowMinute, a Unix minute. It is FootprintsIn for a scope in which every copy on those servers
// and in all shared pools counts as confirmed.
func (t *Table) Footprints(servers map[string]bool, nowMinute, windowMinutes int64) map[string]Footprint {
	return t.FootprintsIn(fullyTrustedScope(servers, nowMinute, windowMinutes))
}

// fullyTrustedScope returns a scope in which all copies on the given servers and in all shared pools are confirmed.
func fullyTrustedScope(servers map[string]bool, nowMinute, windowMinutes int64) Scope {
	scope := Scope{Servers: map[string]Trust{}, NowMinute: nowMinute, WindowMinutes: windowMinutes}
	for instance, exists := range servers {
		if exists {
			scope.Servers[instance] = Trust{L1: true, L2: true}
		}
	}
	return scope
}
