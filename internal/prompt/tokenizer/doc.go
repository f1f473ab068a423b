// Package tokenizer turns text into token ids with a Hugging Face tokenizer.json. It
// supports the family of tokenizers that most models served by vLLM use: byte-level BPE
// that splits text like GPT-2, Llama 3 or Qwen 2. A file with any part that the package
// does not know exactly is rejected, and the error names that part: a wrong token id early
// in a prompt changes the key of every chunk, and would make a diagnosis misleading.
//
//	t, err := tokenizer.Load(file)
//	ids := t.Encode("text of a completion")
//	ids = t.EncodeBare("text that a chat template has made")
//
// The ids are the same as those of the Python package tokenizers, with or without the
// special tokens that the file adds (for Llama 3, one at the beginning of a text);
// testdata/record.py recorded examples. DESIGN.md explains why this is not a library.
//
// The package starts no goroutines. A Tokenizer is immutable, and several goroutines may use it.
package tokenizer
