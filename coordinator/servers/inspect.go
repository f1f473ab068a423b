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
	if err == nil && a.FindSkipped && len(page.Entries) < listPageSize {
		a.Skipped, err = hasSkipped(a.Token, len(page.Entries), func(token string, size int) (client.Page, error) {
			return c.opts.Client.List(ctx, a.Server, a.Adapter, token, size)
		})
	}
	a.Next = page.Next
	a.Err = planError(err)
	for _, object := range page.Entries {
		a.Objects = append(a.Objects, plan.ListedObject(object))
	}
}

// hasSkipped reports whether the page at a token has objects besides its listed ones. LMCache silently drops the names
// that it cannot read, but they count toward the size of a page. A short page alone proves nothing, because a store may
// have a lower limit. So hasSkipped asks for exactly as many objects as were listed, and then for one more.
func hasSkipped(token string, listed int, list func(token string, size int) (client.Page, error)) (bool, error) {
	for _, size := range []int{listed, 1} {
		if size == 0 {
			continue
		}
		page, err := list(token, size)
		if err != nil || page.Next == "" {
			return false, err
		}
		if len(page.Entries) < size {
			return true, nil
		}
		token = page.Next
	}
	return false, nil
}

func (c *Commander) performListAdapters(ctx context.Context, a *plan.ListAdapters) {
	ctx, cancel := context.WithTimeout(ctx, client.DefaultDeadline)
	defer cancel()
	types, err := c.opts.Client.Adapters(ctx, a.Server)
	a.Types = types
	a.Err = planError(err)
}
