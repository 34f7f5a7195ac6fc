package cronoq

import (
	"fmt"
	"reflect"
	"strings"
)

// A writer names, in the content type, the fields that it left to a default that is not zero:
//
//	omitted=quantity+size    fields of the payload
//	omitted=.price           a field at any depth
//	omitted=*                the names do not fit, so any field that the payload lacks

// checkOmitted fails if such a field is zero, unless its type or tag says that it may be missing.
func checkOmitted(payload []byte, contentType string, into any, media string) error {
	if strings.IndexByte(contentType, ';') < 0 {
		return nil
	}
	for parameter, names := range parametersOf(contentType) {
		if parameter != "omitted" {
			continue
		}
		for name := range strings.SplitSeq(names, "+") {
			search := omittedSearch{isMsgpack: media == msgpackType}
			search.name, search.isNested = strings.CutPrefix(name, ".")
			if name == "*" && decodeUntyped(payload, media, &search.given) != nil {
				continue // It has no fields.
			}
			if field := search.in(reflect.ValueOf(into)); field != "" {
				return fmt.Errorf("its sender left %q to a default that is not zero; send the value, as "+
					"Python's App(send_defaults=True) does, or make the field a pointer or omitempty", field)
			}
		}
	}
	return nil
}

type omittedSearch struct {
	name      string
	isNested  bool
	isMsgpack bool
	given     map[string]any // The payload's fields, for the name *.
}

// in returns the name of a field that was omitted, is required and is zero, or "".
func (s omittedSearch) in(value reflect.Value) string {
	for value.Kind() == reflect.Pointer {
		value = value.Elem()
	}
	if !value.IsValid() || isScalar(value.Kind()) {
		return ""
	}
	info := infoOf(value.Type())
	switch kind := value.Kind(); {
	case info.readsJSON, info.readsMsgpack && s.isMsgpack: // It may have defaults of its own.
	case kind == reflect.Struct && s.isMsgpack:
		return s.inFields(value, info.msgpackFields)
	case kind == reflect.Struct:
		return s.inFields(value, info.jsonFields)
	case s.isNested && (kind == reflect.Slice || kind == reflect.Array || kind == reflect.Map):
		if isScalar(value.Type().Elem().Kind()) {
			break
		}
		for _, item := range value.Seq2() {
			if found := s.in(item); found != "" {
				return found
			}
		}
	}
	return ""
}

func (s omittedSearch) inFields(value reflect.Value, fields []jsonField) string {
	named := findField(fields, s.name)
	isGiven := map[int]bool{}
	for key := range s.given {
		isGiven[findField(fields, key)] = true
	}
	for index, field := range fields {
		part, err := value.FieldByIndexErr(field.index)
		if err != nil {
			continue // An embedded pointer is nil, which tells the handler that it is missing.
		}
		isOmitted := index == named || (s.name == "*" && !isGiven[index])
		if isOmitted && part.IsZero() && !field.mayBeMissing() {
			return field.name
		}
		if s.isNested {
			if found := s.in(part); found != "" {
				return found
			}
		}
	}
	return ""
}

// mayBeMissing reports whether the field is declared as optional, or its type has a value for none.
func (f *jsonField) mayBeMissing() bool {
	if f.of.Kind() == reflect.Struct && infoOf(f.of).readsJSON {
		if _, isLikeSQLNull := f.of.FieldByName("Valid"); isLikeSQLNull {
			return true
		}
	}
	return f.omitEmpty || f.omitZero || f.of.Kind() == reflect.Pointer || f.of.Kind() == reflect.Interface
}
