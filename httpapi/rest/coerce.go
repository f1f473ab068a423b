package rest

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Read converts the JSON value raw to the field's Kind and checks its constraints. Errors are added to faults.
// parentLoc is the error location of the object that contains the field.
func (f *Field) Read(raw []byte, parentLoc []any, faults *Faults) Value {
	return f.read(raw, nil, parentLoc, faults)
}

// read is like Read. If ints is not nil, it holds the integers of raw, which are then not parsed again.
func (f *Field) read(raw []byte, ints []int64, parentLoc []any, faults *Faults) Value {
	v := Value{Present: true, Raw: raw}
	faultsBefore := len(*faults)
	switch f.Kind {
	case KindString:
		v.Str = faults.coerceString(raw, f)
	case KindBool:
		v.Boolean = faults.coerceBool(raw)
	case KindInt:
		v.Ints, v.Large = faults.coerceInt(raw)
	case KindInts:
		v.Ints = ints
		if ints == nil {
			v.Ints, v.Large = faults.coerceInts(raw)
		}
	case KindPair:
		v.Pair = faults.coercePair(raw, f)
	case KindTexts:
		v.Texts = faults.coerceStringMap(raw, f.MaxBytes)
	case KindFloat:
		v.Float = faults.coerceFloat(raw, f)
	case KindAny:
		if raw[0] == '"' {
			v.Str = decodeString(raw)
		}
	}
	if len(*faults) == faultsBefore && f.hasBounds() {
		faults.checkBounds(&v, f)
	}
	if len(*faults) == faultsBefore && f.Check != nil {
		if err := f.Check(v); err != nil {
			faults.Add(Fault{Type: "value_error", Msg: "Value error, " + err.Error()})
		}
	}
	if len(*faults) > faultsBefore {
		(*faults)[faultsBefore:].locate(raw, append(parentLoc[:len(parentLoc):len(parentLoc)], f.Name)...)
	}
	return v
}

// checkBounds adds a fault for each integer of v that is outside the field's bounds.
func (f *Faults) checkBounds(v *Value, field *Field) {
	for i, n := range v.Ints {
		if len(*f) == MaxFaults {
			return
		}
		tooLow := n < field.Min
		tooHigh := n > field.Max
		largeText := ""
		if large := v.Large[i]; large != nil {
			tooLow = large.Sign() < 0
			tooHigh = large.Sign() > 0
			largeText = large.String()
		}
		if !tooLow && !tooHigh {
			continue
		}
		fault := outOfRange(tooLow, field.Min, field.Max)
		if field.Kind == KindInts {
			fault.Loc = []any{i}
			fault.Input = []byte(cmp.Or(largeText, strconv.FormatInt(n, 10)))
		}
		f.Add(fault)
	}
}

// coerceFloat converts a JSON value to a float and checks the field's bounds. Errors are added to f.
func (f *Faults) coerceFloat(raw []byte, field *Field) float64 {
	v, fault := FloatOf(raw)
	bounded := field.hasBounds()
	isOutOfRange := v < float64(field.Min) || v > float64(field.Max)
	switch {
	case fault != nil:
		f.Add(*fault)
	case bounded && math.IsNaN(v):
		f.Add(Fault{Type: "finite_number", Msg: "Input should be a finite number"})
	case bounded && isOutOfRange:
		f.Add(outOfRange(v < float64(field.Min), field.Min, field.Max))
	}
	return v
}

// coerceStringMap converts a JSON object of strings to a map. maxBytes limits the total size of the names and
// values, unless it is 0. Errors are added to f.
func (f *Faults) coerceStringMap(raw []byte, maxBytes int) map[string]string {
	all, faults := Texts(raw)
	for _, fault := range faults {
		f.Add(fault)
	}
	size := 0
	for name, value := range all {
		size += len(name) + len(value)
	}
	if maxBytes > 0 && size > maxBytes {
		f.Add(Fault{Type: "too_long", Msg: fmt.Sprintf("Names and values should have at most %d bytes together, not %d",
			maxBytes, size),
			Ctx: CtxOf("max_length", maxBytes, "actual_length", size)})
	}
	return all
}

// coerceString decodes a JSON string and checks the field's constraints. The first error is added to f.
func (f *Faults) coerceString(raw []byte, field *Field) string {
	s, ok := Text(raw)
	if field.Trim {
		s = strings.TrimSpace(s)
	}
	fault := func(typ, msg, rule string, value any) {
		f.Add(Fault{Type: typ, Msg: msg, Ctx: CtxOf(rule, value)})
	}
	chars := field.MaxChars
	bytes := field.MaxBytes
	isListedWord := ok && slices.Contains(field.Words, s)
	switch {
	case field.Words != nil && !isListedWord:
		fault("enum", "Input should be "+joinAlternatives(field.Words), "expected", joinAlternatives(field.Words))
	case !ok:
		f.Add(Fault{Type: "string_type", Msg: "Input should be a valid string"})
	case field.Trim && field.Required && s == "":
		fault("string_too_short", "String should have at least 1 character", "min_length", 1)
	case chars > 0 && utf8.RuneCountInString(s) > chars:
		fault("string_too_long", fmt.Sprintf("String should have at most %d characters", chars), "max_length", chars)
	case bytes > 0 && len(s) > bytes:
		fault("string_too_long", fmt.Sprintf("String should have at most %d bytes", bytes), "max_length", bytes)
	case field.Pattern != nil && !field.Pattern.MatchString(s):
		pattern := field.Pattern.String()
		fault("string_pattern_mismatch", "String should match pattern '"+pattern+"'", "pattern", pattern)
	}
	return s
}

// joinAlternatives formats two or more words as in pydantic's messages: 'a', 'b' or 'c'.
func joinAlternatives(words []string) string {
	last := len(words) - 1
	return "'" + strings.Join(words[:last], "', '") + "' or '" + words[last] + "'"
}

// coerceBool converts a JSON value to a bool as pydantic does, accepting 0, 1 and strings such as "yes". An error
// is added to f.
func (f *Faults) coerceBool(raw []byte) bool {
	switch raw[0] {
	case 't', 'f':
		return raw[0] == 't'
	case '"':
		if b, ok := parseBool(decodeString(raw)); ok {
			return b
		}
	case '{', '[', 'n':
		f.Add(Fault{Type: "bool_type", Msg: "Input should be a valid boolean"})
		return false
	default:
		switch v, err := strconv.ParseFloat(string(raw), 64); {
		case err == nil && v == 0:
			return false
		case err == nil && v == 1:
			return true
		}
	}
	f.Add(Fault{Type: "bool_parsing", Msg: "Input should be a valid boolean, unable to interpret input"})
	return false
}

// parseBool parses the strings that pydantic accepts as a bool.
func parseBool(word string) (b, ok bool) {
	switch strings.ToLower(word) {
	case "1", "true", "t", "yes", "y", "on":
		return true, true
	case "0", "false", "f", "no", "n", "off":
		return false, true
	}
	return false, false
}

// coercePair converts a JSON array of two strings, each subject to the field's constraints. Errors are added to f.
func (f *Faults) coercePair(raw []byte, field *Field) (p [2]string) {
	if raw[0] != '[' {
		f.Add(Fault{Type: "tuple_type", Msg: "Input should be a valid tuple"})
		return p
	}
	var items [][]byte
	n := EachElement(raw, func(i int, item []byte) bool {
		if i < 2 {
			items = append(items, item)
		}
		return true
	})
	if n > 2 {
		f.Add(Fault{Type: "too_long", Msg: fmt.Sprintf("Tuple should have at most 2 items after validation, not %d", n),
			Ctx: CtxOf("field_type", "Tuple", "max_length", 2, "actual_length", n)})
		return p
	}
	for i := range p {
		before := len(*f)
		if i < len(items) {
			p[i] = f.coerceString(items[i], field)
			(*f)[before:].locate(items[i], i)
		} else {
			f.Add(Fault{Type: "missing", Loc: []any{i}, Msg: "Field required"})
		}
	}
	return p
}

// maxLargeInts limits Value.Large, in which each integer takes over 100 bytes. No vocabulary has such token IDs.
const maxLargeInts = 1 << 17

// coerceInts converts a JSON array to integers, in the form of Value.Ints and Value.Large. Errors are added to f.
func (f *Faults) coerceInts(raw []byte) (out []int64, large map[int]*big.Int) {
	if raw[0] != '[' {
		f.Add(Fault{Type: "list_type", Msg: "Input should be a valid list"})
		return nil, nil
	}
	plain, end, ok := ScanInts(raw, 0, make([]int64, 0, maxInts(raw)))
	if ok && end == len(raw) {
		return plain, nil
	}
	// The array has an element that needs conversion, or is invalid.
	out = plain[:0]
	EachElement(raw, func(i int, item []byte) bool {
		v, n, fault := parseIntValue(item)
		if fault != nil {
			fault.Loc = []any{i}
			fault.Input = item
			f.Add(*fault)
			return len(*f) < MaxFaults
		}
		if n != nil && len(large) == maxLargeInts {
			f.Add(Fault{Type: "too_long",
				Msg: fmt.Sprintf("List should have at most %d integers that exceed 63 bits", maxLargeInts)})
			return false
		}
		out = append(out, v)
		if n != nil {
			if large == nil {
				large = make(map[int]*big.Int)
			}
			large[i] = n
		}
		return true
	})
	return out, large
}

// coerceInt converts a JSON value to one integer, in the form of Value.Ints and Value.Large. An error is added to f.
func (f *Faults) coerceInt(raw []byte) (out []int64, large map[int]*big.Int) {
	v, n, fault := parseIntValue(raw)
	if fault != nil {
		f.Add(*fault)
	}
	if n != nil {
		large = map[int]*big.Int{0: n}
	}
	return []int64{v}, large
}

// parseIntValue converts a JSON value to an integer as pydantic does. If the integer overflows int64, large is the
// exact value and v is Reduce(large). The fault has no Loc or Input.
func parseIntValue(raw []byte) (v int64, large *big.Int, fault *Fault) {
	switch raw[0] {
	case 't':
		return 1, nil, nil
	case 'f':
		return 0, nil, nil
	case '"':
		v, large, ok := parseIntString(decodeString(raw))
		if !ok {
			return 0, nil, &Fault{Type: "int_parsing", Msg: msgIntParsing}
		}
		return v, large, nil
	case 'n', '[', '{':
		return 0, nil, &Fault{Type: "int_type", Msg: "Input should be a valid integer"}
	}
	if v, end, ok := ScanInt(raw, 0); ok && end == len(raw) {
		return v, nil, nil
	}
	if !bytes.ContainsAny(raw, ".eE") {
		v, large = parseDigits(string(raw))
		return v, large, nil
	}
	f, err := strconv.ParseFloat(string(raw), 64)
	switch {
	case err != nil || f != math.Trunc(f):
		return 0, nil, &Fault{Type: "int_from_float",
			Msg: "Input should be a valid integer, got a number with a fractional part"}
	case f > -(1<<63) && f < 1<<63:
		return int64(f), nil, nil
	}
	return 0, nil, &Fault{Type: "int_parsing_size",
		Msg: "Unable to parse input string as an integer, exceeded maximum size"}
}

// msgIntParsing is pydantic's message for a string that is not an integer.
const msgIntParsing = "Input should be a valid integer, unable to parse string as an integer"

// parseDigits parses a valid decimal integer of any length. If the integer overflows int64, large is the exact
// value and v is Reduce(large).
func parseDigits(digits string) (v int64, large *big.Int) {
	if v, err := strconv.ParseInt(digits, 10, 64); err == nil {
		return v, nil
	}
	n, _ := new(big.Int).SetString(digits, 10)
	return Reduce(n), n
}

// Reduce returns an integer with the same hash in Python as n: |n| modulo 2^61-1, with the
// sign of n.
func Reduce(n *big.Int) int64 {
	return new(big.Int).Rem(n, big.NewInt(1<<61-1)).Int64()
}

// parseIntString parses an integer as pydantic does. It accepts white space around the number, a
// sign, underscores between digits, and a fraction of zeros.
func parseIntString(s string) (v int64, large *big.Int, ok bool) {
	s = strings.TrimSpace(s)
	if len(s) > maxDigits {
		return 0, nil, false
	}
	if whole, zeros, dot := strings.Cut(s, "."); dot && strings.Trim(zeros, "0") == "" {
		s = whole
	}
	if strings.Contains(s, "_") {
		bare := strings.TrimLeft(s, "+-")
		if strings.HasPrefix(bare, "_") || strings.HasSuffix(s, "_") || strings.Contains(s, "__") {
			return 0, nil, false
		}
		s = strings.ReplaceAll(s, "_", "")
	}
	s, plus := strings.CutPrefix(s, "+")
	digits, minus := strings.CutPrefix(s, "-")
	hasTwoSigns := plus && minus
	if hasTwoSigns || digits == "" || strings.Trim(digits, "0123456789") != "" {
		return 0, nil, false
	}
	v, large = parseDigits(s)
	return v, large, true
}

// TokenIDs appends ids to dst as 32-bit token IDs. It stops at the first ID that is out of range and returns that
// ID's index as invalidAt; otherwise invalidAt is -1.
func TokenIDs(ids []int64, dst []uint32) (tokens []uint32, invalidAt int) {
	tokens = slices.Grow(dst, len(ids))[:len(dst)+len(ids)]
	added := tokens[len(dst):][:len(ids)]
	for i, id := range ids {
		if uint64(id) > math.MaxUint32 {
			return tokens[:len(dst)+i], i
		}
		added[i] = uint32(id)
	}
	return tokens, -1
}

// Texts decodes a JSON object whose values must be strings. The locations of the faults are relative to the object.
func Texts(raw []byte) (all map[string]string, faults Faults) {
	if raw[0] != '{' {
		return nil, Faults{{Type: "dict_type", Msg: "Input should be a valid dictionary", Input: raw}}
	}
	all = map[string]string{}
	eachField(raw, func(rawName, value []byte) {
		s, ok := Text(value)
		if !ok && len(faults) < MaxFaults {
			faults = append(faults,
				Fault{Type: "string_type", Loc: []any{decodeString(rawName)}, Msg: "Input should be a valid string",
					Input: value})
		}
		all[decodeString(rawName)] = s
	})
	return all, faults
}

// FloatOf converts a JSON value to a float as pydantic does. A string can yield an infinity or NaN.
func FloatOf(raw []byte) (float64, *Fault) {
	switch raw[0] {
	case 't':
		return 1, nil
	case 'f':
		return 0, nil
	case '"':
		if v, ok := parseFloatString(decodeString(raw)); ok {
			return v, nil
		}
		return 0, &Fault{Type: "float_parsing",
			Msg: "Input should be a valid number, unable to parse string as a number"}
	case 'n', '[', '{':
		return 0, &Fault{Type: "float_type", Msg: "Input should be a valid number"}
	}
	v, _ := strconv.ParseFloat(string(raw), 64) // The scanner has rejected out-of-range numbers.
	return v, nil
}

// parseFloatString parses a number as Python does, which allows white space around it and
// underscores between digits.
func parseFloatString(s string) (float64, bool) {
	s = strings.TrimSpace(s)
	if strings.ContainsAny(s, "xXpP") { // Go accepts hexadecimal floats, but Python does not.
		return 0, false
	}
	for i, c := range []byte(s) {
		if c != '_' {
			continue
		}
		isBetweenDigits := i > 0 && i+1 < len(s) && IsDigit(s[i-1]) && IsDigit(s[i+1])
		if !isBetweenDigits {
			return 0, false
		}
	}
	v, err := strconv.ParseFloat(strings.ReplaceAll(s, "_", ""), 64)
	return v, err == nil || math.IsInf(v, 0)
}
