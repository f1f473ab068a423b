package access

// Deprecated: Use Authenticator.
type Keeper = Authenticator

// Deprecated: Use RateLimiter.
type Pace = RateLimiter

// Deprecated: Use Authenticate.
func (a *Authenticator) Shown(authorization, apiKey string) (Caller, bool) {
	return a.Authenticate(authorization, apiKey)
}
