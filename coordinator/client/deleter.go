package client

import (
	"context"
	"time"

	"github.com/kvctrl/kvctrl/coordinator/directory"
	"github.com/kvctrl/kvctrl/coordinator/plan"
)

// ForCommands returns the two halves of a Commander's client. Both use the connections and request slots of c, and
// limit each request to deadline. The first rejects deletes, so that none can bypass the gate, which holds the second.
func ForCommands(c *Client, deadline time.Duration) (*Client, *Deleter) {
	commands := *c
	commands.deadline = deadline
	sender := commands
	sender.slots = nil
	sender.rejectDeletes = false
	commands.rejectDeletes = true
	return &commands, &Deleter{commands: &commands, sender: &sender}
}

// Deleter sends delete requests in two steps, so that the wait for a request slot can precede the decision to delete.
type Deleter struct {
	commands *Client // owns the request slots
	sender   *Client // takes none
}

// Reserve waits for one of a server's request slots. After success, the caller must call release.
func (d *Deleter) Reserve(ctx context.Context, serverID string) (release func(), err error) {
	ctx, cancel := d.commands.withDeadline(ctx)
	defer cancel()
	return d.commands.acquireSlot(ctx, serverID)
}

// Delete is Client.Delete for a caller that has reserved a slot.
func (d *Deleter) Delete(ctx context.Context, server directory.Server, deletion plan.Deletion) (Deleted, error) {
	return d.sender.Delete(ctx, server, deletion)
}
