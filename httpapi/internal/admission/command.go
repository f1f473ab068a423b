package admission

import (
	"encoding/json"
	"hash/maphash"
	"slices"

	"github.com/kvctrl/kvctrl/httpapi/rest"
)

// Command is what a body reveals without being decoded. The zero Command is never throttled.
type Command struct {
	// EventID is the client's operation ID, or "".
	EventID string
	// Member is the JSON text of the first field that names a member, shortened for messages.
	Member string
	// queue is the same for the commands of one route that name the same members in the same spelling.
	queue uint64
	size  int
}

// WithPriority returns the command in a queue of its own, which a flood of the route's other commands does not affect.
func (c Command) WithPriority() Command {
	if c.queue != 0 {
		c.queue = ^c.queue
	}
	return c
}

const maxMemberText = 256

var queueSeed = maphash.MakeSeed()

// Scan finds the members and the operation ID in the body of a route. targets are the fields that name the members. The
// result is zero if the scan is unsure.
func Scan(route string, targets []string, body []byte) Command {
	if len(targets) == 0 {
		return Command{}
	}
	members := make([][]byte, len(targets))
	command := Command{size: len(body)}
	for name, value := range rest.RawFields(body) { // As in decoding, the last of repeated fields counts.
		if i := slices.Index(targets, name); i >= 0 {
			members[i] = value
		}
		if name == "event_id" {
			command.EventID = ""
			if json.Unmarshal(value, &command.EventID) != nil {
				return Command{}
			}
		}
	}
	var queue maphash.Hash
	queue.SetSeed(queueSeed)
	queue.WriteString(route)
	for _, member := range members {
		if member == nil {
			return Command{}
		}
		queue.WriteByte(0)
		queue.Write(member)
	}
	command.queue = queue.Sum64()
	command.Member = string(members[0][:min(len(members[0]), maxMemberText)])
	return command
}
