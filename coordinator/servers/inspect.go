package servers

import (
	"context"

	"github.com/kvctrl/kvctrl/coordinator/client"
	"github.com/kvctrl/kvctrl/coordinator/plan"
	"github.com/kvctrl/kvctrl/coordinator/storage/inspect"
)

// listPageSize is the maximum of LMCache's s3 adapter.
const listPageSize = 1000

// Inspector returns the component through which the scans and the engines' caches take part in purges.
func (c *Commander) Inspector() *inspect.Inspector { return c.jobs.env.Inspector }

func (c *Commander) performList(ctx context.Context, a *plan.List) {
	ctx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	page, err := c.opts.Client.List(ctx, a.Server, a.Adapter, a.Token, listPageSize)
	if err == nil && (page.Adapter != a.Adapter || a.Token != "" && page.Next == a.Token) {
		a.Err = &plan.Error{Failure: plan.BadResponse, Message: "the server has not returned the requested page"}
		return
	}
	a.Next = page.Next
	a.Err = planError(err)
	for _, object := range page.Entries {
		a.Objects = append(a.Objects, plan.ListedObject(object))
	}
}

func (c *Commander) performListAdapters(ctx context.Context, a *plan.ListAdapters) {
	ctx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	types, err := c.opts.Client.Adapters(ctx, a.Server)
	a.Types = types
	a.Err = planError(err)
}
