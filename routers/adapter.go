package routers

import "strings"

// To routers, a LoRA adapter is a model of its own. LMCache's MP servers know it by the model and a tag: a hash over
// the name and the path that the engine was given.

// TagLoRA is the name of the tag.
const TagLoRA = "lora"

// Adapter returns the name under which holders have an adapter of a model. Without a tag, it is the model itself.
func Adapter(model, tag string) string {
	if tag == "" {
		return model
	}
	return model + "\x00" + tag
}

// SplitAdapter is the reverse of Adapter.
func SplitAdapter(name string) (model, tag string) {
	model, tag, _ = strings.Cut(name, "\x00")
	return model, tag
}
