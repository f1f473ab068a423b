package routers

import "strings"

// Routers treat a LoRA adapter as a separate model. LMCache's MP servers instead store the adapter's chunks under the
// base model, with a tag. The tag's value is a hash of the adapter's name and path.

// TagLoRA is the name of the LMCache key tag that identifies a chunk's LoRA adapter.
const TagLoRA = "lora"

// loraSeparator separates the base model from the tag in a result of JoinLoRATag. No model name contains it.
const loraSeparator = "\x00"

// JoinLoRATag combines a base model and the value of its TagLoRA tag into one model name, which identifies the LoRA
// adapter inside kvctrl. If tag is empty, JoinLoRATag returns model.
func JoinLoRATag(model, tag string) string {
	if tag == "" {
		return model
	}
	return model + loraSeparator + tag
}

// SplitLoRATag splits a result of JoinLoRATag into the base model and the tag. The tag is empty for a base model.
func SplitLoRATag(name string) (model, tag string) {
	model, tag, _ = strings.Cut(name, loraSeparator)
	return model, tag
}
