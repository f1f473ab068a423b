package access

// Deprecated: Use Authenticator.
type Keeper = Authenticator

// Deprecated: Use RateLimiter.
type Pace = RateLimiter

// Deprecated: Use Authenticate.
func (k *Authenticator) Shown(authorization, apiKey string) (Caller, bool) {
	return k.Authenticate(authorization, apiKey)
}
