package tokenizer

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"golang.org/x/text/unicode/norm"
)

// maxFile limits the size of a tokenizer.json: the largest have about 30 MB.
const maxFile = 128 << 20

// file is the content of a tokenizer.json. Truncation and padding are ignored, because
// servers set them for each call. The decoder is only for the reverse direction.
type file struct {
	Added         []addedJSON     `json:"added_tokens"`
	Normalizer    json.RawMessage `json:"normalizer"`
	PreTokenizer  json.RawMessage `json:"pre_tokenizer"`
	PostProcessor json.RawMessage `json:"post_processor"`
	Model         json.RawMessage `json:"model"`
}

type addedJSON struct {
	ID         int64  `json:"id"`
	Content    string `json:"content"`
	SingleWord bool   `json:"single_word"`
	Lstrip     bool   `json:"lstrip"`
	Rstrip     bool   `json:"rstrip"`
	Normalized bool   `json:"normalized"`
}

// Load reads a tokenizer.json. Its error names the first part that this package does not
// know.
func Load(r io.Reader) (*Tokenizer, error) {
	b, err := io.ReadAll(io.LimitReader(r, maxFile+1))
	if err != nil {
		return nil, err
	}
	if len(b) > maxFile {
		return nil, fmt.Errorf("the file has more than %d bytes, which is too large for a tokenizer.json", maxFile)
	}
	var f file
	if err := json.Unmarshal(b, &f); err != nil {
		return nil, fmt.Errorf("not a valid tokenizer.json: %w", err)
	}
	t := &Tokenizer{}
	for _, step := range []struct {
		name string
		load func(json.RawMessage) error
		raw  json.RawMessage
	}{
		{"model", t.model.load, f.Model}, {"normalizer", t.loadNormalizer, f.Normalizer},
		{"pre_tokenizer", t.loadPreTokenizer, f.PreTokenizer}, {"post_processor", t.loadPostProcessor, f.PostProcessor},
	} {
		if err := step.load(step.raw); err != nil {
			return nil, fmt.Errorf("%s: %w", step.name, err)
		}
	}
	next := int64(len(t.model.texts))
	for _, a := range f.Added {
		if err := t.addToken(a, &next); err != nil {
			return nil, fmt.Errorf("added token %q: %w", a.Content, err)
		}
	}
	t.model.texts = nil
	return t, nil
}

// addToken adds a token. The Python package gives it the vocabulary's id or, if there is
// none, the next free one, whatever the file says; if the file says something else, this is
// an error.
func (t *Tokenizer) addToken(a addedJSON, next *int64) error {
	if a.Content == "" {
		return nil
	}
	id, known := t.model.texts[a.Content]
	if !known {
		id = *next
		*next++
		t.model.texts[a.Content] = id
	}
	switch {
	case a.ID != id:
		return fmt.Errorf("ID %d is not supported: the Hugging Face tokenizers library would assign ID %d", a.ID, id)
	case a.SingleWord || a.Lstrip || a.Rstrip:
		return errors.New("single_word, lstrip and rstrip are not supported")
	case !a.Normalized:
		t.raw.add(a.Content, a.ID)
	case t.nfc:
		t.normalized.add(norm.NFC.String(a.Content), a.ID)
	default:
		t.normalized.add(a.Content, a.ID)
	}
	return nil
}

// decode reads a part, and rejects another type and unknown fields.
func decode(raw json.RawMessage, typ string, v any) error {
	if is := typeOf(raw); is != typ {
		return unsupported(is)
	}
	d := json.NewDecoder(bytes.NewReader(raw))
	d.DisallowUnknownFields()
	return d.Decode(v)
}

// typeOf returns the type of a part, or "none".
func typeOf(raw json.RawMessage) string {
	if len(raw) == 0 || string(raw) == "null" {
		return "none"
	}
	var part struct{ Type string }
	_ = json.Unmarshal(raw, &part) // what has no type is not supported
	return part.Type
}

func unsupported(typ string) error {
	return fmt.Errorf("%q is not supported: only byte-level BPE tokenizers with the pre-tokenizer of GPT-2, Llama 3 "+
		"or Qwen 2 are supported", typ)
}

func (t *Tokenizer) loadNormalizer(raw json.RawMessage) error {
	t.nfc = typeOf(raw) != "none"
	if !t.nfc {
		return nil
	}
	return decode(raw, "NFC", &struct{ Type string }{})
}

func (t *Tokenizer) loadPreTokenizer(raw json.RawMessage) error {
	if typeOf(raw) != "Sequence" {
		t.split, _ = splitterOf(patternGPT2)
		return checkByteLevel(raw, true)
	}
	var seq struct {
		Type string
		List []json.RawMessage `json:"pretokenizers"`
	}
	if err := decode(raw, "Sequence", &seq); err != nil {
		return err
	}
	if len(seq.List) != 2 {
		return unsupported(fmt.Sprintf("Sequence of %d", len(seq.List)))
	}
	if err := t.loadSplit(seq.List[0]); err != nil {
		return err
	}
	return checkByteLevel(seq.List[1], false)
}

// checkByteLevel checks the step that turns text into bytes. split says whether it is to split the text, too.
func checkByteLevel(raw json.RawMessage, split bool) error {
	b := struct {
		Type           string
		AddPrefixSpace bool `json:"add_prefix_space"`
		TrimOffsets    bool `json:"trim_offsets"` // only affects offsets, which are not used
		UseRegex       bool `json:"use_regex"`
	}{UseRegex: true}
	if err := decode(raw, "ByteLevel", &b); err != nil {
		return err
	}
	switch {
	case b.AddPrefixSpace:
		return unsupported("ByteLevel with add_prefix_space")
	case split && !b.UseRegex:
		return unsupported("ByteLevel without use_regex")
	case !split && b.UseRegex:
		return unsupported("Split and ByteLevel with use_regex")
	}
	return nil
}

func (t *Tokenizer) loadSplit(raw json.RawMessage) error {
	var s struct {
		Type     string
		Pattern  struct{ Regex string }
		Behavior string
		Invert   bool
	}
	if err := decode(raw, "Split", &s); err != nil {
		return err
	}
	split, known := splitterOf(s.Pattern.Regex)
	if !known || s.Behavior != "Isolated" || s.Invert {
		return unsupported("Split by " + s.Pattern.Regex)
	}
	t.split = split
	return nil
}

func (t *Tokenizer) loadPostProcessor(raw json.RawMessage) error {
	switch typ := typeOf(raw); typ {
	case "none", "ByteLevel": // only affects offsets
		return nil
	case "Sequence":
		var seq struct {
			Type string
			List []json.RawMessage `json:"processors"`
		}
		if err := decode(raw, typ, &seq); err != nil {
			return err
		}
		for _, p := range seq.List {
			if err := t.loadPostProcessor(p); err != nil {
				return err
			}
		}
		return nil
	case "TemplateProcessing":
		return t.loadTemplate(raw)
	default:
		return unsupported(typ)
	}
}

func (t *Tokenizer) loadTemplate(raw json.RawMessage) error {
	var tpl struct {
		Single  []struct{ SpecialToken, Sequence *struct{ ID string } }
		Special map[string]struct{ IDs []int64 } `json:"special_tokens"`
	}
	if err := json.Unmarshal(raw, &tpl); err != nil {
		return err
	}
	var before, after []int64
	texts := 0
	for _, piece := range tpl.Single {
		switch {
		case piece.Sequence != nil && piece.SpecialToken == nil:
			texts++
		case piece.SpecialToken != nil && piece.Sequence == nil:
			special, known := tpl.Special[piece.SpecialToken.ID]
			if !known {
				return fmt.Errorf("the template uses the undefined special token %q", piece.SpecialToken.ID)
			}
			if texts == 0 {
				before = append(before, special.IDs...)
			} else {
				after = append(after, special.IDs...)
			}
		default:
			return unsupported("TemplateProcessing of other pieces")
		}
	}
	if texts != 1 {
		return unsupported(fmt.Sprintf("TemplateProcessing with a text %d times", texts))
	}
	t.prefix = append(before, t.prefix...)
	t.suffix = append(t.suffix, after...)
	return nil
}
