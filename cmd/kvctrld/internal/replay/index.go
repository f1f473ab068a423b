package replay

import "context"

// Index tells a router what the servers hold.
type Index interface {
	// Match sets cached to the length of the prefix of a prompt that each server holds. If it cannot tell, it sets all
	// lengths to 0 and returns false.
	Match(ctx context.Context, f *Fleet, prompt []int64, cached []int32) bool
}

// Query asks kvctrl's POST /query.
type Query struct {
	Client *Client
	Model  string
}

// Match implements Index.
func (q *Query) Match(ctx context.Context, f *Fleet, prompt []int64, cached []int32) bool {
	matches, err := q.Client.query(ctx, q.Model, prompt)
	for i, s := range f.servers {
		cached[i] = int32(matches[s.ID()].Tokens)
	}
	return err == nil
}
