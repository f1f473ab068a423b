package loadgen

import (
	"os"
	"strings"
)

// authorization returns the Authorization header line for the token in KVCTRL_TOKEN, or "" if there is no token.
func authorization() string {
	token := strings.TrimSpace(os.Getenv("KVCTRL_TOKEN"))
	if token == "" {
		return ""
	}
	return "Authorization: Bearer " + token + "\r\n"
}
