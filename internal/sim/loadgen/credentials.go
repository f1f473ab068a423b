package loadgen

import "crypto/tls"

// Credentials secure the requests to a REST port. The zero value trusts the system's CAs and sends no token.
type Credentials struct {
	TLS   *tls.Config // for https URLs; it must not offer HTTP/2
	Token string      // API token or API key
}

// authorization returns the Authorization header line, or "" if there is no token.
func (c Credentials) authorization() string {
	if c.Token == "" {
		return ""
	}
	return "Authorization: Bearer " + c.Token + "\r\n"
}
