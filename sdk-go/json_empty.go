package cronoq

import (
	"encoding/json"
	"math"
	"reflect"
	"strconv"
)

// corrected returns a copy of a value in which nil slices and maps are empty ones and UTC offsets are
// whole minutes, and false if nothing changes. encoding/json writes nil as null, which other languages
// do not take for a list or a map. Only the parts that lead to changes are copied. The value must not
// be circular. What an interface holds gets an address if it needs one; see skippedMethods.
func corrected(value reflect.Value) (reflect.Value, bool) {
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
		held, isChanged := corrected(value.Elem())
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
		if held, isChanged := corrected(value.Elem()); isChanged {
			made := reflect.New(of.Elem())
			made.Elem().Set(held)
			return made, true
		}
	case reflect.Slice, reflect.Array:
		return correctedList(value)
	case reflect.Map:
		return correctedMap(value)
	case reflect.Struct:
		return correctedStruct(value)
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

func correctedList(list reflect.Value) (made reflect.Value, isChanged bool) {
	of := list.Type()
	if of.Kind() == reflect.Slice && list.IsNil() {
		return reflect.MakeSlice(of, 0, 0), true
	}
	if isScalar(of.Elem().Kind()) {
		return list, false
	}
	for index := range list.Len() {
		item, isNew := corrected(list.Index(index))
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

func correctedMap(pairs reflect.Value) (made reflect.Value, isChanged bool) {
	if pairs.IsNil() {
		return reflect.MakeMap(pairs.Type()), true
	}
	for key, held := range pairs.Seq2() {
		item, isNew := corrected(held)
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

// hasLockingWriter reports whether a copy of a type would include a marshaler's mutex, which may be locked.
func hasLockingWriter(of reflect.Type) bool {
	switch of.Kind() {
	case reflect.Array:
		return hasLockingWriter(of.Elem())
	case reflect.Struct:
		if info := infoOf(of); info.writesJSON || info.writesText {
			return info.hasLock
		}
		for field := range of.Fields() {
			if hasLockingWriter(field.Type) {
				return true
			}
		}
	}
	return false
}

func correctedStruct(record reflect.Value) (made reflect.Value, isChanged bool) {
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
		item, isNew := corrected(held)
		if !isNew {
			continue
		}
		if !isChanged {
			if hasLockingWriter(record.Type()) {
				return record, false
			}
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
