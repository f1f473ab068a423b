package loadgen

import (
	"os"
	"strings"
)

// authorization returns the line of a request's head that shows the token in KVCTRL_TOKEN, or
// nothing without one.
func authorization() string {
	token := strings.TrimSpace(os.Getenv("KVCTRL_TOKEN"))
	if token == "" {
		return ""
	}
	return "Authorization: Bearer " + token + "\r\n"
}
