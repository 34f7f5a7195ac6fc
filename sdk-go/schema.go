package cronoq

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/big"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/google/jsonschema-go/jsonschema"
)

// Derives the JSON Schemas that a worker declares. The library's own inference describes only the
// scalars: it refuses recursive types, drops the names of types, and differs from encoding/json for
// bytes, marshalers, quoted fields and embedded structs with a tag.

// Enumerator is implemented by a type that has a fixed set of values. A declared schema lists them, so
// that generated definitions in other languages get an enum:
//
//	type Speed string
//
//	func (Speed) Enum() []any { return []any{"standard", "express"} }
type Enumerator interface {
	Enum() []any
}

// schemaText returns the schema of a type in JSON, or nil if nothing is known of its values.
func schemaText(of reflect.Type) (*string, error) {
	return writtenSchemaText(of, JSONCodec{})
}

// writtenSchemaText is schemaText for what a codec writes. A custom codec is taken to follow JSON.
func writtenSchemaText(of reflect.Type, codec Codec) (*string, error) {
	builder := schemaBuilder{
		names: map[reflect.Type]string{}, defs: map[string]*jsonschema.Schema{}, isMsgpack: isMsgpackCodec(codec),
	}
	schema := &jsonschema.Schema{Type: "null"}
	if of != reflect.TypeFor[struct{}]() {
		schema = builder.schema(of)
	}
	if of != reflect.TypeFor[[]byte]() && isPlainBytes(of) {
		// The codec encodes a named type. A reader of optional bytes decodes it, while one of bytes
		// would get the encoding.
		schema = orNull(schema)
	}
	if reflect.ValueOf(*schema).IsZero() {
		if builder.isMsgpack {
			if asJSON, _ := schemaText(of); asJSON != nil {
				return new("{}"), nil // No schema would leave the one that a JSON worker has stored.
			}
		}
		return nil, nil
	}
	if len(builder.defs) > 0 {
		schema.Defs = builder.defs
	}
	text, err := json.Marshal(schema)
	return new(string(text)), err
}

func isMsgpackCodec(codec Codec) bool {
	switch codec := codec.(type) {
	case MsgpackCodec, *MsgpackCodec:
		return true
	case TransformingCodec:
		return isMsgpackCodec(codec.Inner)
	case *TransformingCodec:
		return isMsgpackCodec(codec.Inner)
	}
	return false
}

// schemaBuilder collects the named types of one schema.
type schemaBuilder struct {
	names     map[reflect.Type]string
	defs      map[string]*jsonschema.Schema
	isMsgpack bool
}

func (b *schemaBuilder) schema(of reflect.Type) *jsonschema.Schema {
	switch of {
	case reflect.TypeFor[time.Time]():
		return &jsonschema.Schema{Type: "string", Format: "date-time"}
	case reflect.TypeFor[json.Number]():
		// A number alone is generated as a float, which rounds large integers.
		return &jsonschema.Schema{Types: []string{"integer", "number"}}
	case reflect.TypeFor[big.Int]():
		return &jsonschema.Schema{Type: "integer"}
	}
	switch info := infoOf(of); {
	case of.Kind() == reflect.Interface:
		return &jsonschema.Schema{}
	case of.Kind() == reflect.Pointer && of.Name() == "":
		return orNull(b.schema(of.Elem()))
	case b.isMsgpack && (info.writesMsgpack || (info.writesBinary && !info.writesJSON && !info.writesText)):
		return &jsonschema.Schema{}
	case implements[Enumerator](of) && !embedsEnumerator(of):
		return b.named(of, enumSchema)
	case info.writesJSON:
		return &jsonschema.Schema{}
	case info.writesText:
		return &jsonschema.Schema{Type: "string"}
	case isScalar(of.Kind()):
		return scalarSchema(of)
	case of.Name() != "":
		return b.named(of, b.composite)
	}
	return b.composite(of)
}

// typeQualifiers matches what the name of a generic type has beyond the names of its arguments.
var typeQualifiers = regexp.MustCompile(`[\w./-]*\.|\W`)

// named describes a type once, and returns a reference to it.
func (b *schemaBuilder) named(of reflect.Type, describe func(reflect.Type) *jsonschema.Schema) *jsonschema.Schema {
	name, isKnown := b.names[of]
	if !isKnown {
		base := or(typeQualifiers.ReplaceAllString(of.Name(), ""), "Type")
		name = base
		for number := 2; b.defs[name] != nil; number++ {
			name = fmt.Sprint(base, number)
		}
		// The name is taken first, since the type may refer to itself.
		b.names[of], b.defs[name] = name, &jsonschema.Schema{}
		b.defs[name] = describe(of)
	}
	return &jsonschema.Schema{Ref: "#/$defs/" + name}
}

func (b *schemaBuilder) composite(of reflect.Type) *jsonschema.Schema {
	switch of.Kind() {
	case reflect.Slice:
		if isBytes(of) {
			return &jsonschema.Schema{Type: "string", ContentEncoding: "base64"}
		}
		return &jsonschema.Schema{Type: "array", Items: b.schema(of.Elem())}
	case reflect.Array:
		return &jsonschema.Schema{Type: "array", Items: b.schema(of.Elem()), MinItems: new(of.Len()), MaxItems: new(of.Len())}
	case reflect.Map:
		return &jsonschema.Schema{Type: "object", AdditionalProperties: b.schema(of.Elem())}
	case reflect.Struct:
		return b.object(of)
	}
	return &jsonschema.Schema{}
}

func (b *schemaBuilder) object(of reflect.Type) *jsonschema.Schema {
	for _, field := range infoOf(of).msgpackFields {
		if strings.ContainsFunc(field.name, invalidatesName) {
			return &jsonschema.Schema{Type: "object"} // Its keys depend on the codec.
		}
	}
	object := &jsonschema.Schema{Type: "object", Properties: map[string]*jsonschema.Schema{}}
	fields := infoOf(of).jsonFields
	if b.isMsgpack {
		fields = infoOf(of).msgpackFields
	}
	// Sorted, so that types of one name keep their numbers when the fields are reordered.
	byName := func(one, other jsonField) int { return cmp.Compare(one.name, other.name) }
	for _, field := range slices.SortedFunc(slices.Values(fields), byName) {
		property := &jsonschema.Schema{Type: "string"}
		if !field.isQuoted {
			property = b.schema(field.of)
		} else if field.of.Kind() == reflect.Pointer {
			property = orNull(property)
		}
		property.Description = of.FieldByIndex(field.index).Tag.Get("jsonschema")
		object.Properties[field.name] = property
	}
	for _, field := range fields {
		object.PropertyOrder = append(object.PropertyOrder, field.name)
		if !field.omitEmpty && !field.omitZero && !isBehindPointer(of, field.index) {
			object.Required = append(object.Required, field.name)
		} else if kind := field.of.Kind(); !field.keepsNull && (kind == reflect.Pointer || kind == reflect.Interface) {
			// Null and a missing field are both nil, so generated types need not tell them apart.
			object.Properties[field.name].Default = json.RawMessage("null")
		}
	}
	return object
}

// isBehindPointer reports whether a field is a pointer, or is promoted through one.
func isBehindPointer(of reflect.Type, index []int) bool {
	for _, position := range index {
		if of = of.Field(position).Type; of.Kind() == reflect.Pointer {
			return true
		}
	}
	return false
}

func orNull(schema *jsonschema.Schema) *jsonschema.Schema {
	if reflect.ValueOf(*schema).IsZero() {
		return schema
	}
	return &jsonschema.Schema{AnyOf: []*jsonschema.Schema{schema, {Type: "null"}}}
}

// embedsEnumerator reports whether a struct has its Enum method from a field. Those values are the
// field's, and the field may be a nil pointer.
func embedsEnumerator(of reflect.Type) bool {
	if of.Kind() != reflect.Struct {
		return false
	}
	for index := range of.NumField() {
		if field := of.Field(index); field.Anonymous && implements[Enumerator](field.Type) {
			return true
		}
	}
	return false
}

func enumSchema(of reflect.Type) *jsonschema.Schema {
	return &jsonschema.Schema{Enum: reflect.New(of).Interface().(Enumerator).Enum()}
}

func scalarSchema(of reflect.Type) *jsonschema.Schema {
	schema, err := jsonschema.ForType(of, nil)
	if err != nil { // A complex number.
		return &jsonschema.Schema{}
	}
	if of.Kind() == reflect.Int64 || of.Kind() == reflect.Uint64 {
		schema.Format = of.Kind().String()
	}
	return schema
}
