package cronoq

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
)

// Checks the values of enums after decoding. An UnmarshalText on generated types would do it too, but
// would change how the codecs treat them, and would turn integers into strings.

// closedEnum marks a generated enum, whose unknown values every codec refuses. For other enums only a Strict
// one does: a program for release 0.5.1 may have an Enum method for another library, and take further values.
type closedEnum interface {
	CronoqClosedEnum()
}

var holdsEnumByType sync.Map

// holdsEnum reports whether a type has an enum among its parts or map keys, in either format.
func holdsEnum(of reflect.Type) bool {
	found, isCached := holdsEnumByType.Load(of)
	if !isCached {
		found = findEnum(of, map[reflect.Type]bool{})
		holdsEnumByType.Store(of, found)
	}
	return found.(bool)
}

func findEnum(of reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[of] {
		return false
	}
	seen[of] = true
	switch of.Kind() {
	case reflect.Map:
		return findEnum(of.Key(), seen) || findEnum(of.Elem(), seen)
	case reflect.Pointer, reflect.Slice, reflect.Array:
		return findEnum(of.Elem(), seen)
	case reflect.Struct:
		info := infoOf(of)
		fields := slices.Concat(info.jsonFields, info.msgpackFields)
		return slices.ContainsFunc(fields, func(field jsonField) bool { return findEnum(field.of, seen) })
	}
	return isScalar(of.Kind()) && implements[Enumerator](of)
}

var enumValuesByType sync.Map

// enumValues returns the values that a scalar Enumerator declares, as its own type; none if it cannot read them.
func enumValues(of reflect.Type) (values map[any]bool) {
	if cached, isCached := enumValuesByType.Load(of); isCached {
		return cached.(map[any]bool)
	}
	defer func() {
		_ = recover() // An Enum method for another library may not expect the zero value.
		enumValuesByType.Store(of, values)
	}()
	values, list := map[any]bool{}, reflect.New(reflect.SliceOf(of))
	if text, err := json.Marshal(enumSchema(of).Enum); err == nil && json.Unmarshal(text, list.Interface()) == nil {
		for _, value := range list.Elem().Seq2() {
			values[value.Interface()] = true
		}
	}
	return values
}

// checkEnums refuses or warns of each value in a decoded target that its type's Enum does not list.
func checkEnums(into any, isMsgpack, isStrict bool) error {
	target := reflect.ValueOf(into).Elem()
	if !holdsEnum(target.Type()) {
		return nil
	}
	return enumCheck{seen: references{}, isMsgpack: isMsgpack, isStrict: isStrict}.in(target, false)
}

type enumCheck struct {
	seen      references
	isMsgpack bool
	isStrict  bool
}

// in passes a zero where the payload may have had no value; for a generated enum, that takes an optional
// field. Types that decode themselves are their own judges.
func (c enumCheck) in(value reflect.Value, mayBeAbsent bool) error {
	if !value.IsValid() || !holdsEnum(value.Type()) {
		return nil
	}
	isLeaf := value.Kind() == reflect.Pointer && isScalar(value.Type().Elem().Kind()) // It is in no cycle.
	if !isLeaf && c.seen.repeats(value) {
		return nil
	}
	switch info, kind := infoOf(value.Type()), value.Kind(); {
	case info.readsJSON, info.readsText, c.isMsgpack && (info.readsBinary || (info.readsMsgpack && !info.hasOnlyLayout)):
	case kind == reflect.Pointer:
		return c.in(value.Elem(), false)
	case kind == reflect.Struct:
		fields := info.jsonFields
		if c.isMsgpack {
			fields = info.msgpackFields
		}
		for _, field := range fields {
			part, _ := value.FieldByIndexErr(field.index) // Invalid behind a nil pointer.
			if !part.IsValid() || ((field.omitEmpty || field.omitZero) && part.IsZero()) {
				continue
			}
			if err := c.in(part, true); err != nil {
				return err
			}
		}
	case kind == reflect.Slice, kind == reflect.Array, kind == reflect.Map:
		for key, item := range value.Seq2() {
			if err := or(c.in(key, false), c.in(item, kind == reflect.Array)); err != nil {
				return err
			}
		}
	case !mayBeAbsent || !value.IsZero() || implements[closedEnum](value.Type()):
		return c.inScalar(value)
	}
	return nil
}

func (c enumCheck) inScalar(value reflect.Value) error {
	of := value.Type()
	if values := enumValues(of); len(values) == 0 || values[value.Interface()] {
		return nil
	}
	if !c.isStrict && !implements[closedEnum](of) {
		// Without the value, so that it is logged once.
		return refuseOrWarn(errors.New("its Enum method does not list the value"), of, false)
	}
	shown := fmt.Sprint(value)
	if of.Kind() == reflect.String {
		shown = fmt.Sprintf("%.64q", value.String())
	}
	return fmt.Errorf("%s is not a value of %s", shown, of)
}
