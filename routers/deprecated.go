package routers

// Text is the former name of PackedTokens.
//
// Deprecated: Use PackedTokens.
type Text = PackedTokens

// Question is the former name of Query.
//
// Deprecated: Use Query.
type Question = Query

// Reach is the former name of PrefixMatch.
//
// Deprecated: Use PrefixMatch.
type Reach = PrefixMatch

// Adapter calls JoinLoRATag.
//
// Deprecated: Use JoinLoRATag.
func Adapter(model, tag string) string { return JoinLoRATag(model, tag) }

// SplitAdapter calls SplitLoRATag.
//
// Deprecated: Use SplitLoRATag.
func SplitAdapter(name string) (model, tag string) { return SplitLoRATag(name) }
