package cronoq

import (
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"strconv"
)

// A correction prepares a value for encoding/json.
type correction struct {
	problem error // Why a part that needs a change has none.
}

// of returns a copy of a value in which nil slices and maps are empty ones and UTC offsets are
// whole minutes, and false if nothing changes. encoding/json writes nil as null, which other languages
// do not take for a list or a map. Only the parts that lead to changes are copied. The value must not
// be circular. What an interface holds gets an address if it needs one; see skippedMethods.
func (c *correction) of(value reflect.Value) (reflect.Value, bool) {
	if !value.IsValid() || isScalar(value.Kind()) {
		return value, false
	}
	of := value.Type()
	if of == timeType {
		return correctedTime(value, jsonOf)
	}
	if of.Kind() != reflect.Interface && of.Kind() != reflect.Pointer {
		if info := infoOf(of); info.timeIndex != nil && (info.writesJSON || info.writesText) {
			return correctedTime(value, jsonOf)
		} else if info.writesJSON || info.writesText {
			return value, false
		}
	}
	switch of.Kind() {
	case reflect.Interface:
		if held := value.Elem(); held.IsValid() && held.Type() == reflect.TypeFor[float64]() {
			return exactDigits(held)
		}
		held, isChanged := c.of(value.Elem())
		if value.IsNil() || !skippedMethodsOf(value.Elem().Type()).needsAddress {
			return held, isChanged
		}
		if !isChanged {
			held = value.Elem()
		}
		return pointerToCopy(held), true
	case reflect.Pointer:
		if value.IsNil() || (isNullable(of.Elem().Kind()) && value.Elem().IsNil()) {
			return value, false // A pointer says null on purpose.
		}
		if held, isChanged := c.of(value.Elem()); isChanged {
			made := reflect.New(of.Elem())
			made.Elem().Set(held)
			return made, true
		}
	case reflect.Slice, reflect.Array:
		return c.ofList(value)
	case reflect.Map:
		return c.ofMap(value)
	case reflect.Struct:
		return c.ofStruct(value)
	}
	return value, false
}

// exactDigits spells out an untyped float that readers take for a 64-bit integer. encoding/json pads
// its shortest digits with zeros, which is another integer.
func exactDigits(held reflect.Value) (reflect.Value, bool) {
	float := held.Float()
	if math.Abs(float) > exactIntegerMax && float >= math.MinInt64 && float < math.MaxUint64 {
		return reflect.ValueOf(json.Number(strconv.FormatFloat(float, 'f', 0, 64))), true
	}
	return held, false
}

func (c *correction) ofList(list reflect.Value) (made reflect.Value, isChanged bool) {
	of := list.Type()
	if of.Kind() == reflect.Slice && list.IsNil() {
		return reflect.MakeSlice(of, 0, 0), true
	}
	if isScalar(of.Elem().Kind()) {
		return list, false
	}
	for index := range list.Len() {
		item, isNew := c.of(list.Index(index))
		if !isNew {
			continue
		}
		if !isChanged {
			if made, isChanged = reflect.New(of).Elem(), true; of.Kind() == reflect.Slice {
				made = reflect.MakeSlice(of, list.Len(), list.Len())
			}
			reflect.Copy(made, list)
		}
		made.Index(index).Set(item)
	}
	return made, isChanged
}

func (c *correction) ofMap(pairs reflect.Value) (made reflect.Value, isChanged bool) {
	if pairs.IsNil() {
		return reflect.MakeMap(pairs.Type()), true
	}
	for key, held := range pairs.Seq2() {
		item, isNew := c.of(held)
		newKey, isMoved := correctedKey(key)
		if !isNew && !isMoved {
			continue
		}
		if !isNew {
			item = held
		}
		if !isChanged {
			made, isChanged = reflect.MakeMapWithSize(pairs.Type(), pairs.Len()), true
			for key, item := range pairs.Seq2() {
				made.SetMapIndex(key, item)
			}
		}
		if isMoved {
			made.SetMapIndex(key, reflect.Value{})
			key = newKey
		}
		made.SetMapIndex(key, item)
	}
	return made, isChanged
}

// lockingWriterIn returns a marshaler that a copy of a type would part from its lock, or nil. The copy's
// mutex may be held for good, and guards nothing. A value receiver gets a copy anyway.
func lockingWriterIn(of reflect.Type) reflect.Type {
	if of.Kind() == reflect.Array {
		return lockingWriterIn(of.Elem())
	}
	if of.Kind() != reflect.Struct {
		return nil
	}
	info := infoOf(of)
	if info.writesJSON || info.writesText {
		if info.holdsLock && !isWrittenByValue(of) {
			return of
		}
		return nil
	}
	for _, field := range info.jsonFields {
		if writer := lockingWriterIn(field.of); writer != nil && !isBehindPointer(of, field.index) {
			return writer
		}
	}
	return nil
}

// lockingWriterOn is lockingWriterIn for all the structs that are copied to replace one field.
func lockingWriterOn(of reflect.Type, index []int) (writer reflect.Type) {
	for _, position := range index {
		if of.Kind() == reflect.Pointer {
			of = of.Elem()
		}
		if writer = lockingWriterIn(of); writer != nil {
			break
		}
		of = of.Field(position).Type
	}
	return writer
}

// holdsLock is hasLock at any depth of what a copy includes.
func holdsLock(of reflect.Type) bool {
	if of.Kind() == reflect.Array {
		return holdsLock(of.Elem())
	}
	if of.Kind() != reflect.Struct {
		return false
	}
	for field := range of.Fields() {
		if holdsLock(field.Type) {
			return true
		}
	}
	return hasLock(of)
}

func (c *correction) ofStruct(record reflect.Value) (made reflect.Value, isChanged bool) {
	fields := infoOf(record.Type()).jsonFields
	for index := range fields {
		field := &fields[index]
		if isScalar(field.of.Kind()) {
			continue
		}
		held, err := record.FieldByIndexErr(field.index)
		if err != nil || field.isOmitted(held) {
			continue
		}
		if !held.CanInterface() { // An unexported embedded struct with a JSON name.
			held = unrestricted(pointerToCopy(record).Elem().FieldByIndex(field.index))
		}
		item, isNew := c.of(held)
		if !isNew {
			continue
		}
		if writer := lockingWriterOn(record.Type(), field.index); writer != nil {
			c.problem = fmt.Errorf("%q is left as encoding/json writes it, such as null for a nil slice, "+
				"since %s beside it has a lock and cannot be copied; use *%[2]s", field.name, writer)
			continue
		}
		if !isChanged {
			made, isChanged = reflect.New(record.Type()).Elem(), true
			made.Set(record)
		}
		fieldOfCopy(made, field.index).Set(item)
	}
	return made, isChanged
}

// fieldOfCopy is ownField for a copy that only the encoder sees, so it also replaces unexported embedded
// pointers. None may be nil.
func fieldOfCopy(record reflect.Value, index []int) reflect.Value {
	for _, position := range index {
		if record.Kind() == reflect.Pointer {
			pointer := unrestricted(record)
			record = reflect.New(pointer.Type().Elem()).Elem()
			record.Set(pointer.Elem())
			pointer.Set(record.Addr())
		}
		record = record.Field(position)
	}
	return unrestricted(record)
}

// unrestricted makes an addressable field readable and settable even if it is unexported.
func unrestricted(field reflect.Value) reflect.Value {
	if field.CanSet() {
		return field
	}
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem()
}

// ownField returns a field to set. Embedded pointers on the way are replaced by pointers to copies.
func ownField(record reflect.Value, index []int) (reflect.Value, error) {
	for _, position := range index {
		if record.Kind() == reflect.Pointer {
			if !record.CanSet() {
				return record, errEmbeddedPointer
			}
			copied := reflect.New(record.Type().Elem())
			if !record.IsNil() {
				copied.Elem().Set(record.Elem())
			}
			record.Set(copied)
			record = copied.Elem()
		}
		record = record.Field(position)
	}
	return record, nil
}
