package cronoq

import (
	"bytes"
	"encoding"
	"fmt"
	"reflect"
	"runtime"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"
)

// Finds structs that are written without their data. Their form stays, since readers may rely on it.

// hasPrivateData reports whether a struct that encodes no field has any that are more than bookkeeping.
func hasPrivateData(of reflect.Type) bool {
	return !implements[proto.Message](of) && holdsData(of, map[reflect.Type]bool{})
}

func holdsData(of reflect.Type, seen map[reflect.Type]bool) bool {
	if seen[of] || isBookkeeping(of) {
		return false
	}
	if of.Kind() != reflect.Struct {
		return true
	}
	seen[of] = true
	for field := range of.Fields() {
		isLeftOut := field.Name == "_" || field.Tag.Get("json") == "-" || field.Tag.Get("msgpack") == "-"
		held := field.Type
		if field.Anonymous && held.Kind() == reflect.Pointer {
			held = held.Elem()
		}
		if !isLeftOut && holdsData(held, seen) {
			return true
		}
	}
	return false
}

// isBookkeeping reports whether a type's values mean nothing in another process.
func isBookkeeping(of reflect.Type) bool {
	if of.Kind() == reflect.Pointer {
		of = of.Elem()
	}
	switch {
	case of.Size() == 0, of.Kind() == reflect.Func, of.Kind() == reflect.Chan, of.PkgPath() == "context":
		return true
	case of.PkgPath() == "sync":
		return of != reflect.TypeFor[sync.Map]()
	}
	// A struct that only embeds its lock, such as a set, is no lock itself.
	return of.Kind() == reflect.Struct && implements[sync.Locker](of) &&
		!slices.ContainsFunc(reflect.VisibleFields(of), func(field reflect.StructField) bool { return field.Anonymous })
}

func (i *typeInfo) isOpaqueInJSON() bool {
	return i.hasPrivateData && len(i.jsonFields) == 0 && !i.writesJSON && !i.writesText
}

func opaqueError(of reflect.Type) error {
	return fmt.Errorf("%s has no exported fields and is sent as {}; send its text, or give it a marshaler", of)
}

// embeddedBinary returns the index of the innermost embedded field with a MarshalBinary, if there is one.
func embeddedBinary(of reflect.Type) (index []int) {
	for _, field := range reflect.VisibleFields(of) {
		if field.Anonymous && len(field.Index) > len(index) && implements[encoding.BinaryMarshaler](field.Type) {
			index = field.Index
		}
	}
	return index
}

// binaryPart returns that field, or the zero Value if it is nil.
func binaryPart(record reflect.Value) reflect.Value {
	part, err := record.FieldByIndexErr(infoOf(record.Type()).binaryIndex)
	if err != nil || (isNullable(part.Kind()) && part.IsNil()) {
		return reflect.Value{}
	}
	return part
}

// guardNilBinary calls a struct's binary method, with an error where a nil embedded pointer makes it panic.
func guardNilBinary(record reflect.Value, call func(reflect.Value) error) (err error) {
	if !binaryPart(record).IsValid() {
		defer func() {
			switch cause := recover().(type) {
			case nil:
			case runtime.Error:
				err = fmt.Errorf("%s embeds a nil pointer with binary methods; name that field: %w", record.Type(), cause)
			default:
				panic(cause)
			}
		}()
	}
	return call(record)
}

// checkBinaryFields fails if a struct has further fields, but writes only the bytes of an embedded one.
func checkBinaryFields(record reflect.Value) error {
	part, info := binaryPart(record), infoOf(record.Type())
	if !part.IsValid() {
		return nil
	}
	for _, field := range info.msgpackFields {
		shared := min(len(field.index), len(info.binaryIndex))
		if slices.Equal(field.index[:shared], info.binaryIndex[:shared]) {
			continue
		}
		if own := binaryOf(part); own == nil || !bytes.Equal(own, binaryOf(record)) {
			return nil
		}
		return fmt.Errorf("%s is sent as its embedded %s, without %s; name the embedded field",
			record.Type(), part.Type(), field.name)
	}
	return nil
}

// binaryOf returns nil on failure. That includes a panic, since the program itself may never make this call.
func binaryOf(value reflect.Value) (data []byte) {
	defer func() { _ = recover() }()
	if own, hasOwn := methodsOf[encoding.BinaryMarshaler](value); hasOwn {
		data, _ = own.MarshalBinary()
	}
	return data
}
