package cronoq

import (
	"bytes"
	"fmt"
	"math"
	"reflect"
	"strings"
	"sync"

	"github.com/vmihailenco/msgpack/v5"
	"github.com/vmihailenco/msgpack/v5/msgpcode"
)

// MessagePack by the library, with three corrections: text must be UTF-8, untyped maps may have keys
// that are not strings, and an integer that does not fit its target fails instead of wrapping around.

func encodeMsgpack(value any) ([]byte, error) {
	var buffer bytes.Buffer
	encoder := msgpack.NewEncoder(&buffer)
	encoder.SetCustomStructTag("json")
	encoder.UseCompactInts(true)
	encoder.SetSortMapKeys(true)
	if err := encoder.Encode(value); err != nil {
		return nil, err
	}
	return buffer.Bytes(), checkMsgpack(buffer.Bytes())
}

func decodeMsgpack(payload []byte, into any) error {
	if err := checkMsgpack(payload); err != nil {
		return err
	}
	reader := bytes.NewReader(payload)
	decoder := msgpack.NewDecoder(reader)
	if _, isUntyped := into.(*any); !isUntyped {
		if err := checkIntegers(decoder, reflect.TypeOf(into)); err != nil {
			return err
		}
		reader.Reset(payload)
	}
	decoder.SetCustomStructTag("json")
	decoder.SetMapDecoder(decodeUntypedMap)
	return decoder.Decode(into)
}

// decodeUntypedMap returns a map[string]any, or a map[any]any if some key is not a string.
func decodeUntypedMap(decoder *msgpack.Decoder) (any, error) {
	count, err := decoder.DecodeMapLen()
	if err != nil {
		return nil, err
	}
	byName := make(map[string]any, count)
	var mixed map[any]any
	for range count {
		key, err := decoder.DecodeInterfaceLoose()
		if err != nil {
			return nil, err
		}
		item, err := decoder.DecodeInterface()
		if err != nil {
			return nil, err
		}
		if name, isName := key.(string); isName {
			byName[name] = item
			continue
		}
		if key != nil && !reflect.TypeOf(key).Comparable() {
			return nil, fmt.Errorf("a %T cannot be a map key", key)
		}
		if unsigned, isUnsigned := key.(uint64); isUnsigned && unsigned <= math.MaxInt64 {
			key = int64(unsigned) // One type to look keys up by, whatever their size.
		}
		if mixed == nil {
			mixed = make(map[any]any, count)
		}
		mixed[key] = item
	}
	if mixed == nil {
		return byName, nil
	}
	for name, item := range byName {
		mixed[name] = item
	}
	return mixed, nil
}

// checkIntegers reads one value and fails if an integer in it overflows its place in the target type.
// Every other mismatch is left to the decoder. A nil target takes anything.
func checkIntegers(decoder *msgpack.Decoder, target reflect.Type) error {
	code, err := decoder.PeekCode()
	if err != nil || target == nil || implements[msgpack.CustomDecoder](target) ||
		implements[msgpack.Unmarshaler](target) {
		return decoder.Skip()
	}
	isArray := msgpcode.IsFixedArray(code) || code == msgpcode.Array16 || code == msgpcode.Array32
	isMap := msgpcode.IsFixedMap(code) || code == msgpcode.Map16 || code == msgpcode.Map32
	var count int
	switch kind := target.Kind(); {
	case kind == reflect.Pointer:
		return checkIntegers(decoder, target.Elem())
	case msgpcode.IsFixedNum(code) || (msgpcode.Uint8 <= code && code <= msgpcode.Int64):
		return checkInteger(decoder, code, target)
	case isArray && (kind == reflect.Slice || kind == reflect.Array):
		for count, err = decoder.DecodeArrayLen(); count > 0 && err == nil; count-- {
			err = checkIntegers(decoder, target.Elem())
		}
	case isMap && kind == reflect.Map:
		for count, err = decoder.DecodeMapLen(); count > 0 && err == nil; count-- {
			err = or(checkIntegers(decoder, target.Key()), checkIntegers(decoder, target.Elem()))
		}
	case isMap && kind == reflect.Struct:
		fields := fieldTypes(target)
		for count, err = decoder.DecodeMapLen(); count > 0 && err == nil; count-- {
			var name string
			if name, err = decoder.DecodeString(); err == nil {
				err = checkIntegers(decoder, fields[name])
			}
		}
	default:
		return decoder.Skip()
	}
	return err
}

func checkInteger(decoder *msgpack.Decoder, code byte, target reflect.Type) error {
	number, err := decoder.DecodeInt64()
	isAboveInt64 := code == msgpcode.Uint64 && number < 0
	var overflows bool
	switch zero := reflect.Zero(target); {
	case zero.CanInt():
		overflows = isAboveInt64 || zero.OverflowInt(number)
	case zero.CanUint():
		overflows = (number < 0 && !isAboveInt64) || zero.OverflowUint(uint64(number))
	case zero.CanFloat():
		overflows = isAboveInt64 // The library would make it negative.
	}
	switch {
	case !overflows:
		return err
	case isAboveInt64:
		return fmt.Errorf("%d does not fit in %s", uint64(number), target)
	}
	return fmt.Errorf("%d does not fit in %s", number, target)
}

var fieldTypeCache sync.Map

// fieldTypes returns the types of a struct's fields by their encoded names.
func fieldTypes(of reflect.Type) map[string]reflect.Type {
	if cached, isCached := fieldTypeCache.Load(of); isCached {
		return cached.(map[string]reflect.Type)
	}
	types := map[string]reflect.Type{}
	for _, field := range reflect.VisibleFields(of) {
		name, _, _ := strings.Cut(or(field.Tag.Get("msgpack"), field.Tag.Get("json")), ",")
		name = or(name, field.Name)
		if field.IsExported() && name != "-" && (types[name] == nil || len(field.Index) == 1) {
			types[name] = field.Type
		}
	}
	fieldTypeCache.Store(of, types)
	return types
}
