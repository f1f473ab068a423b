package loopback

// Deprecated: Use IsRemote.
func Astray(origin, host string) bool { return IsRemote(origin, host) }

// Deprecated: Use HostID.
func Here() string { return HostID() }

// Deprecated: Use IsWildcard.
func Any(host string) bool { return IsWildcard(host) }
