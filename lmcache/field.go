package lmcache

import (
	"reflect"
	"strings"
)

// field is a field of a map on the wire, as the tags of the Go field say. Both have the same
// place: LMCache writes the fields in the order of the struct.
//
//	wire:"NAME"            its name
//	wire:"NAME,optional"   it may be missing
//	missing:"true"         what a missing one means, if not nil
//	until0309:"NAME"       its name up to Gen0309; "-" if it did not exist. until0303 likewise
type field struct {
	name     string
	optional bool
	missing  string
	old      string // the earlier name, or "-"
	until    Gen    // the newest generation with it; GenCurrent if there is no earlier name
}

func fieldsOf(t reflect.Type) (fields []field) {
	for i := range t.NumField() {
		tag := t.Field(i).Tag
		name, optional := strings.CutSuffix(tag.Get("wire"), ",optional")
		if name == "" {
			break // KeySigns, which is the last
		}
		f := field{name: name, optional: optional, missing: tag.Get("missing")}
		if old := tag.Get("until0309"); old != "" {
			f.old, f.until = old, Gen0309
		} else if old := tag.Get("until0303"); old != "" {
			f.old, f.until = old, Gen0303
		}
		fields = append(fields, f)
	}
	return fields
}

// nameIn returns the field's name in a generation, or "-".
func (f *field) nameIn(g Gen) string {
	if f.until != GenCurrent && g >= f.until {
		return f.old
	}
	return f.name
}

// fields reads n fields of a map into the struct m. tag is the value that a field "type" must
// have. It is "" for nested maps, where "type" is an unknown field. Fields may come in any
// order, and unknown ones are skipped. If a name occurs twice, the last value counts. A
// field's current name has precedence over its older one.
func (r *reader) fields(n int, m reflect.Value, fields []field, tag string) {
	var seen, seenOld uint32
	next := 0 // where the next field is if the sender keeps the order
	for ; n > 0 && r.err == nil; n-- {
		name := r.strBytes()
		if tag != "" && string(name) == "type" {
			if again := r.strBytes(); string(again) != tag { // as in msgspec
				r.fail(ReasonType, "type given twice, also as %s", quoted(again))
			}
			continue
		}
		i, known := findField(fields, next, name)
		switch {
		case i < 0, known == fields[i].old && seen&(1<<i) != 0:
			r.skip()
			continue
		case known == fields[i].old:
			seenOld |= 1 << i
		default:
			seen |= 1 << i
		}
		if r.value(known, m.Field(i)); r.err != nil {
			r.err.within(known)
			return
		}
		next = i + 1
	}
	for i := range fields {
		f := &fields[i]
		switch {
		case r.err != nil, (seen|seenOld)&(1<<i) != 0:
		case !f.optional:
			r.fail(ReasonMissingField, "field %s is missing", f.name)
		case f.missing != "":
			is := f.missing == "true"
			m.Field(i).Set(reflect.ValueOf(&is))
		}
	}
}

// findField returns the place of the field with a name, which may be its older one, and the
// name. The place is -1 if there is none.
func findField(fields []field, next int, name []byte) (int, string) {
	if next < len(fields) && fields[next].name == string(name) {
		return next, fields[next].name
	}
	for i := range fields {
		switch string(name) {
		case fields[i].name:
			return i, fields[i].name
		case "", "-":
		case fields[i].old:
			return i, fields[i].old
		}
	}
	return -1, ""
}
