package cronoq

import (
	"bytes"
	"compress/zlib"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"reflect"
	"slices"
	"strings"
	"sync"
	"unicode/utf8"

	"github.com/vmihailenco/msgpack/v5/msgpcode"
)

// This file turns values into the bytes of payloads and outputs, and back.
//
// A codec names the content type of what it makes and reads content types it knows. Bytes stay
// bytes (application/octet-stream). Transforms wrap the bytes and add ";transform=NAME" to the
// content type, so that the reader undoes what the writer did. Bytes that do not match their
// content type are ErrPayload; a worker fails such an attempt permanently, since no retry can
// change them.

const (
	bytesType     = "application/octet-stream"
	jsonType      = "application/json"
	msgpackType   = "application/msgpack"
	transformMark = ";transform="
)

// Codec turns values into bytes and back. It is used from several goroutines at once.
type Codec interface {
	// Encode returns the bytes and their content type.
	Encode(value any) (payload []byte, contentType string, err error)
	// Decode puts the value in payload into what into points to. An empty content type means that
	// the sender did not say; the codec's own is meant.
	Decode(payload []byte, contentType string, into any) error
}

// Transform wraps bytes on their way out and unwraps them on their way in: compression, encryption.
// It must not change the bytes that it is given, which may be read again. In a worker, its error
// fails the task for good, but a [Retryable] only the attempt, except at a new result or output.
type Transform interface {
	// Name is what the content type calls it; the reader finds its transform by this name.
	Name() string
	// Wrap returns the wrapped bytes, or false to leave this payload alone.
	Wrap(payload []byte) ([]byte, bool, error)
	// Unwrap returns the original bytes.
	Unwrap(payload []byte) ([]byte, error)
}

// JSONCodec writes JSON for values and bytes as they are. Structs follow encoding/json's tags.
// A nil slice or map is written as an empty one.
type JSONCodec struct {
	// Strict refuses a payload with an unknown field, without a field, or with null for a field that
	// cannot be nil. Pointers and fields tagged omitempty or omitzero may be missing. It also refuses
	// a value that its sender may have meant differently, which is otherwise logged once to
	// slog.Default(); see docs/payloads.md.
	Strict bool
}

// Encode returns value as JSON, bytes as they are.
func (c JSONCodec) Encode(value any) ([]byte, string, error) {
	if raw, isBytes := value.([]byte); isBytes {
		return raw, bytesType, nil
	}
	payload, contentType, err := encodeAs(c.encode, value)
	if err == nil && (holdsBytes(reflect.ValueOf(value)) || hasMarshalledBytes(value, payload)) {
		contentType = base64Type + stringsMark(value, payload, jsonType)
	}
	return payload, contentType, err
}

// Decode puts the value in payload into what into points to.
func (c JSONCodec) Decode(payload []byte, contentType string, into any) error {
	return decode(payload, contentType, into, jsonType, c.Strict)
}

// MsgpackCodec writes MessagePack for values and bytes as they are. It follows the same tags and
// methods as JSON, such as MarshalJSON, unless a type has tags or methods for MessagePack.
type MsgpackCodec struct {
	// Strict is as in [JSONCodec].
	Strict bool
}

// Encode returns value as MessagePack, bytes as they are.
func (c MsgpackCodec) Encode(value any) ([]byte, string, error) {
	if raw, isBytes := value.([]byte); isBytes {
		return raw, bytesType, nil
	}
	return encodeAs(c.encode, value)
}

// Decode puts the value in payload into what into points to.
func (c MsgpackCodec) Decode(payload []byte, contentType string, into any) error {
	return decode(payload, contentType, into, msgpackType, c.Strict)
}

// TransformingCodec is a codec whose bytes go through transforms: the first is the innermost.
type TransformingCodec struct {
	// Inner makes the bytes; nil means JSONCodec.
	Inner Codec
	// Transforms wrap them.
	Transforms []Transform
}

func (c TransformingCodec) inner() Codec {
	if c.Inner == nil {
		return JSONCodec{}
	}
	return c.Inner
}

// Encode encodes with the inner codec, then wraps.
func (c TransformingCodec) Encode(value any) ([]byte, string, error) {
	payload, contentType, err := c.inner().Encode(value)
	if err != nil {
		return nil, "", err
	}
	for _, transform := range c.Transforms {
		wrapped, isWrapped, err := transform.Wrap(slices.Clip(payload)) // An append must not reach the caller's buffer.
		if err != nil {
			return nil, "", payloadError(err)
		}
		if isWrapped {
			payload, contentType = wrapped, contentType+transformMark+transform.Name()
		}
	}
	return payload, contentType, nil
}

// Decode unwraps what the content type names, outermost first, then decodes.
func (c TransformingCodec) Decode(payload []byte, contentType string, into any) error {
	names := strings.Split(contentType, transformMark)
	for index := len(names) - 1; index > 0; index-- {
		transform := c.find(names[1:], index-1)
		if transform == nil {
			return failure(ErrPayload, "payload needs transform %q, which is not configured", names[index])
		}
		plain, err := transform.Unwrap(payload)
		if err != nil {
			return payloadError(err)
		}
		payload = slices.Clip(plain) // It may be a part of the wrapped bytes.
	}
	return c.inner().Decode(payload, names[0], into)
}

// find returns the transform for one of a payload's layers, or nil. Transforms that share a name,
// such as a cipher with two keys, pair up in order.
func (c TransformingCodec) find(names []string, layer int) Transform {
	var layers []int
	for index, name := range names {
		if name == names[layer] {
			layers = append(layers, index)
		}
	}
	known := c.candidates(names[layer], len(layers))
	switch len(known) {
	case 0:
		return nil
	case len(layers):
		return known[slices.Index(layers, layer)]
	}
	return known[0]
}

// candidates returns the transforms of a name. A nested codec's count if there is no other, or one per layer.
func (c TransformingCodec) candidates(name string, layers int) []Transform {
	var own, nested []Transform
	for _, transform := range c.Transforms {
		if transform.Name() == name {
			own = append(own, transform)
		}
	}
	if inner, isNested := c.Inner.(interface{ candidates(string, int) []Transform }); isNested {
		nested = inner.candidates(name, layers-len(own))
	}
	if len(own) == 0 || len(nested)+len(own) == layers {
		return append(nested, own...)
	}
	return own
}

// ZlibTransform compresses payloads that are long enough to gain from it.
type ZlibTransform struct {
	// MinBytes: shorter payloads stay as they are; 1024 when zero.
	MinBytes int
	// MaxBytes is what a payload may unpack to, more is refused; 64 MiB when zero.
	MaxBytes int64
}

// Name returns "zlib".
func (ZlibTransform) Name() string { return "zlib" }

// Wrap returns the compressed bytes if they are shorter.
func (t ZlibTransform) Wrap(payload []byte) ([]byte, bool, error) {
	if len(payload) < or(t.MinBytes, 1024) {
		return nil, false, nil
	}
	var packed bytes.Buffer
	writer := zlib.NewWriter(&packed)
	if _, err := writer.Write(payload); err != nil {
		return nil, false, err
	}
	if err := writer.Close(); err != nil {
		return nil, false, err
	}
	return packed.Bytes(), packed.Len() < len(payload), nil
}

// Unwrap returns the original bytes.
func (t ZlibTransform) Unwrap(payload []byte) ([]byte, error) {
	limit := or(t.MaxBytes, 64*1024*1024)
	reader, err := zlib.NewReader(bytes.NewReader(payload))
	if err != nil {
		return nil, fmt.Errorf("payload is not zlib: %w", err)
	}
	plain, err := io.ReadAll(io.LimitReader(reader, min(limit, math.MaxInt64-1)+1))
	if err != nil {
		return nil, fmt.Errorf("payload is not zlib: %w", err)
	}
	if int64(len(plain)) > limit {
		return nil, fmt.Errorf("payload unpacks to more than %d bytes", limit)
	}
	return plain, nil
}

// payloadError makes any error of a codec one that errors.Is finds as ErrPayload.
func payloadError(err error) error {
	if errors.Is(err, ErrPayload) {
		return err
	}
	made := failure(ErrPayload, "%s", err)
	made.cause = err
	return made
}

// outageIn returns the Retryable of a codec that is down at the moment, or nil.
func outageIn(err error, what string) error {
	var retryable *RetryableError
	if !errors.As(err, &retryable) {
		return nil
	}
	return fmt.Errorf("%s: %w", what, retryable)
}

// codecFailure fails the attempt after an outage, and otherwise the task.
func codecFailure(err error, what string) error {
	return or(outageIn(err, what), Permanent("%s: %w", what, err))
}

// isSealed reports whether a payload has a transform that the codec cannot undo, as without its key.
func isSealed(codec Codec, payload []byte, contentType string) bool {
	return strings.Contains(contentType, transformMark) && codec.Decode(payload, contentType, new([]byte)) != nil
}

func encodeAs(encode func(any) ([]byte, string, error), value any) ([]byte, string, error) {
	payload, media, err := encode(value)
	if err != nil {
		return nil, "", payloadError(fmt.Errorf("cannot encode %T: %w", value, err))
	}
	return payload, media, nil
}

// encodeOwned encodes into bytes that neither the caller nor the codec can change afterwards.
func encodeOwned(codec Codec, value any) ([]byte, string, error) {
	payload, contentType, err := encodeQuietly(codec, value)
	if err == nil {
		warnOfNamedBytes(value, contentType)
	}
	return payload, contentType, err
}

// warnedNamedBytes holds the types that warnOfNamedBytes has logged.
var warnedNamedBytes sync.Map

// warnOfNamedBytes logs once for each named []byte that is written as a value. Not even a Strict
// codec refuses it, since a reader of the same type gets the right bytes.
func warnOfNamedBytes(value any, contentType string) {
	of, raw := reflect.TypeOf(value), reflect.TypeFor[[]byte]()
	if of == nil || of == raw || of.Kind() != reflect.Slice || !of.ConvertibleTo(raw) || !isPlainBytes(of) {
		return
	}
	if info := infoOf(of); info.writesMsgpack || info.writesBinary {
		return
	}
	if media := mediaOf(contentType); media != jsonType && media != msgpackType {
		return // A custom codec may send it as bytes.
	}
	if _, hasWarned := warnedNamedBytes.LoadOrStore(of, true); !hasWarned {
		slog.Warn("cronoq: a named slice of bytes is encoded as a value, so a reader of raw bytes gets "+
			"that encoding, such as quoted base64; to send the bytes, convert it to []byte", "type", of.String())
	}
}

// encodeQuietly is encodeOwned without the warning for readers of raw bytes.
func encodeQuietly(codec Codec, value any) ([]byte, string, error) {
	payload, contentType, err := codec.Encode(value)
	switch codec.(type) {
	case JSONCodec, MsgpackCodec:
		if contentType != bytesType {
			return payload, contentType, err
		}
	}
	return bytes.Clone(payload), contentType, err
}

// isPlainBytes reports whether a type is a slice of bytes without an encoding of its own.
func isPlainBytes(of reflect.Type) bool {
	info := infoOf(of)
	return isByteSlice(of) && !info.readsJSON && !info.readsText && !info.writesJSON && !info.writesText
}

// setRawBytes sets plain bytes or a pointer to them, and reports false for any other type.
func setRawBytes(into reflect.Value, payload []byte) bool {
	if into.Kind() == reflect.Pointer && isPlainBytes(into.Type().Elem()) {
		into.Set(reflect.New(into.Type().Elem()))
		into = into.Elem()
	}
	if !isPlainBytes(into.Type()) {
		return false
	}
	if payload == nil { // A pointer to nil would be written as null.
		payload = []byte{}
	}
	into.SetBytes(payload)
	return true
}

func decode(payload []byte, contentType string, into any, ownType string, isStrict bool) error {
	if _, name, isWrapped := strings.Cut(contentType, transformMark); isWrapped {
		return failure(ErrPayload, "payload needs transform %q, which is not configured", name)
	}
	if target := reflect.ValueOf(into); target.Kind() != reflect.Pointer || target.IsNil() {
		return failure(ErrPayload, "cannot decode into %T: pass a non-nil pointer", into)
	}
	if len(payload) == 0 && contentType != "" {
		payload = []byte{} // Protobuf makes nil of it, so a replay would differ.
	}
	switch into := into.(type) {
	case *[]byte:
		*into = payload
		return nil
	case *struct{}:
		return nil
	}
	if len(payload) == 0 && contentType == "" {
		return decodeNothing(into)
	}
	media := mediaOf(or(contentType, ownType))
	if strings.HasPrefix(media, "text/") {
		return decodeText(payload, contentType, into)
	}
	switch media {
	case bytesType:
		if wanted, isAny := into.(*any); isAny {
			*wanted = payload
		} else if !setRawBytes(reflect.ValueOf(into).Elem(), payload) {
			return failure(ErrPayload, "payload is bytes, but %T is wanted", elem(into))
		}
		return nil
	case jsonType:
		if !utf8.Valid(payload) { // encoding/json would replace what is not.
			return failure(ErrPayload, "payload in %s is not UTF-8", jsonType)
		}
		if string(bytes.TrimSpace(payload)) == "null" {
			return decodeNull(into, false, isStrict)
		}
		read := decodeJSON
		if parameterOf(contentType, "bytes") == urlSafe {
			read = decodeURLSafeJSON
		}
		err := read(payload, into)
		if errors.Is(err, errSharedFloat) {
			err = refuseOrWarn(err, reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil {
			err = restoreNulls(payload, into)
		}
		if err == nil && losesSurrogate(payload, into) {
			err = refuseOrWarn(errLoneSurrogate, reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil && isStrict {
			err = decodeStrictly(payload, into, jsonType)
		}
		if err == nil {
			err = refuseOrWarn(checkOmitted(payload, contentType, into, jsonType), reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil {
			err = refuseOrWarn(checkTextsKept(payload, contentType, into), reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil {
			err = checkEnums(into, false, isStrict)
		}
		return decoded(err, into, jsonType)
	case msgpackType:
		if len(payload) == 1 && payload[0] == msgpcode.Nil {
			return decodeNull(into, true, isStrict)
		}
		// Without the parameter, bytes get the letters of a string, which is right for text.
		bytesForm, texts := parameterOf(contentType, "bytes"), markedTexts(payload, contentType, media)
		doubts, err := decodeMsgpack(payload, into, formsOf(contentType, isStrict), bytesForm, texts)
		if err == nil && doubts.hasInvalidText {
			err = refuseOrWarn(errMsgpackText, reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil {
			err = refuseOrWarn(doubts.misread, reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil && doubts.hasKeptBase64 && parameterOf(contentType, "text") == "" {
			err = refuseOrWarn(errKeptBase64, reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil && isStrict {
			err = decodeStrictly(payload, into, msgpackType)
		}
		if err == nil {
			err = refuseOrWarn(checkOmitted(payload, contentType, into, msgpackType), reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil && isBase64(bytesForm) && texts == nil {
			err = refuseOrWarn(checkTextBytes(contentType, into), reflect.TypeOf(into).Elem(), isStrict)
		}
		if err == nil {
			err = checkEnums(into, true, isStrict)
		}
		return decoded(err, into, msgpackType)
	}
	return failure(ErrPayload, "unknown content type %q", contentType)
}

// decodeText reads text as it would a JSON string, but refuses to take it for base64.
func decodeText(payload []byte, contentType string, into any) error {
	charset := strings.Map(lowerASCII, strings.Trim(parameterOf(contentType, "charset"), `"`))
	if (charset != "" && charset != "utf-8" && charset != "us-ascii") || !utf8.Valid(payload) {
		return failure(ErrPayload, "payload in %q is not UTF-8", contentType)
	}
	quoted, err := marshalJSON(string(payload))
	if err != nil {
		return payloadError(err)
	}
	return decode(quoted, jsonType+";text=*", into, jsonType, true)
}

// decodeStrictly reads a payload once more, untyped, to see what the first reading passed over.
func decodeStrictly(payload []byte, into any, media string) error {
	var plain any
	if err := decodeUntyped(payload, media, &plain); err != nil {
		return err
	}
	return checkStrictly(plain, reflect.TypeOf(into).Elem(), media == msgpackType, "$")
}

// decodeUntyped reads a payload for a check. It warns of no lone surrogate, which the real target may keep.
func decodeUntyped(payload []byte, media string, plain any) error {
	if media == jsonType {
		return unmarshalJSON(payload, plain)
	}
	return decode(payload, media, plain, media, false)
}

// mediaOf returns a content type without its parameters, in lower case.
func mediaOf(contentType string) string {
	media, _, _ := strings.Cut(contentType, ";")
	return strings.Map(lowerASCII, strings.Trim(media, " \t"))
}

// lowerASCII folds ASCII alone, as all SDKs do: to others a Kelvin sign is a k.
func lowerASCII(letter rune) rune {
	if 'A' <= letter && letter <= 'Z' {
		return letter + 'a' - 'A'
	}
	return letter
}

func decoded(err error, into any, media string) error {
	if err == nil {
		return nil
	}
	made := failure(ErrPayload, "payload is not a valid %T in %s: %s", elem(into), media, err)
	made.cause = err
	return made
}

// decodeNothing is for a task without payload: nil where that is a value, else an error.
func decodeNothing(into any) error {
	if target := reflect.ValueOf(into).Elem(); takesNothing(target.Type()) {
		target.SetZero()
		return nil
	}
	return failure(ErrPayload, "there is no payload, but %T is wanted", elem(into))
}

// decodeNull refuses what encoding/json would silently take for a zero.
func decodeNull(into any, isMsgpack, isStrict bool) error {
	isLost := isStrict && ignoresNull(reflect.TypeOf(into).Elem(), isMsgpack)
	if _, hasOwn := into.(jsonUnmarshalerFrom); hasOwn && !isLost && !isNumber(reflect.TypeOf(into)) {
		return decoded(json.Unmarshal([]byte("null"), into), into, jsonType)
	}
	if own, hasOwn := into.(json.Unmarshaler); hasOwn && !isLost {
		return decoded(own.UnmarshalJSON([]byte("null")), into, jsonType)
	}
	if target := reflect.ValueOf(into).Elem(); takesNothing(target.Type()) {
		target.SetZero()
		return nil
	}
	return failure(ErrPayload, "payload is null, but %T is wanted", elem(into))
}

// takesNothing reports whether a type can be nil, or is a struct without fields: the payload of a
// task without arguments, which other languages write as nothing, null or {}.
func takesNothing(of reflect.Type) bool {
	if of.Kind() != reflect.Struct {
		return isNullable(of.Kind())
	}
	return of.NumField() == 0
}

func isNullable(kind reflect.Kind) bool {
	switch kind {
	case reflect.Interface, reflect.Map, reflect.Pointer, reflect.Slice:
		return true
	}
	return false
}

func elem(into any) any { return reflect.ValueOf(into).Elem().Interface() }
