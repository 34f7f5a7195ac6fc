package cronoq

import (
	"encoding/json"
	stdlog "log"
	"log/slog"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// marking is a transform that changes every payload, as encryption does.
type marking struct{}

func (marking) Name() string { return "mark" }
func (marking) Wrap(plain []byte) ([]byte, bool, error) {
	return append([]byte("!"), plain...), true, nil
}
func (marking) Unwrap(wrapped []byte) ([]byte, error) { return wrapped[1:], nil }

func TestWriteSpec_TransformsAPayloadOnceAndNamesTheTransform(t *testing.T) {
	codec := TransformingCodec{Inner: JSONCodec{}, Transforms: []Transform{marking{}}}
	stored, err := writeSpec(&TaskSpec{Payload: []byte("a,b"), ContentType: "text/csv"}, codec)
	if err != nil || string(stored.Payload) != "!a,b" || stored.ContentType != "text/csv;transform=mark" {
		t.Fatal(stored, err)
	}
	if again, err := writeSpec(new(readSpec(stored)), codec); err != nil || !proto.Equal(again, stored) {
		t.Error(again, err)
	}
}

// Both are read as nil bytes.
func TestWriteSpec_TellsNoPayloadFromEmptyBytesInACopiedTask(t *testing.T) {
	for _, contentType := range []string{"", "application/octet-stream"} {
		stored := &pb.TaskSpec{Kind: "job", ContentType: contentType}
		spec := readDetail(&pb.TaskDetail{Info: &pb.TaskInfo{}, Spec: stored}).Spec
		again, err := writeSpec(&spec, JSONCodec{})
		if err != nil || spec.Payload.([]byte) != nil || !proto.Equal(again, stored) {
			t.Error(again, err)
		}
	}
}

// A payload that is assigned to the copy of a task without one is sent.
func TestWriteSpec_SendsTheNewPayloadOfACopiedTask(t *testing.T) {
	spec := readDetail(&pb.TaskDetail{Info: &pb.TaskInfo{}, Spec: &pb.TaskSpec{}}).Spec
	for _, spec.Payload = range []any{[]byte{}, []byte("a"), 1} {
		if again, err := writeSpec(&spec, JSONCodec{}); err != nil || again.ContentType == "" {
			t.Error(again, err)
		}
	}
}

// A spec that was written with another codec is read, and gets a new value.
func TestWriteSpec_LabelsANewValueWithItsOwnFormat(t *testing.T) {
	spec := readTemplate(&pb.TaskSpec{Payload: []byte{1}, ContentType: "application/msgpack;form=plain"})
	spec.Payload = 7
	if sent, err := writeSpec(&spec, JSONCodec{}); err != nil || sent.ContentType != jsonType {
		t.Error(sent, err)
	}
}

// The receiver undoes only the transforms that are named.
func TestSignalType_NamesTheTransformsOnce(t *testing.T) {
	for _, given := range []string{"text/csv", "text/csv;transform=mark"} {
		if sent := signalType(7, given, bytesType+";transform=mark"); sent != "text/csv;transform=mark" {
			t.Error(given, sent)
		}
	}
}

// Forwarded bytes have both layers, and a new value has only the codec's.
func TestSignalType_NamesTheNewKeyAfterAnOlderOne(t *testing.T) {
	const old, applied = jsonType + ";transform=old", ";transform=mark"
	if sent := signalType([]byte("7"), old, bytesType+applied); sent != old+applied {
		t.Error(sent)
	}
	if sent := signalType(7, old, jsonType+applied); sent != jsonType+applied {
		t.Error(sent)
	}
}

// Readers ignore a content type's case and the spaces around it.
func TestWriteSpec_RecognizesTheOldFormatInAnySpelling(t *testing.T) {
	spec := TaskSpec{Payload: 7, ContentType: "Application/MsgPack ;a=b"}
	if sent, err := writeSpec(&spec, JSONCodec{}); err != nil || sent.ContentType != jsonType {
		t.Error(sent, err)
	}
}

// Without them, readers take base64 for the bytes themselves, or dollars for cents.
func TestWriteSpec_SendsTheParametersOfANewValue(t *testing.T) {
	for _, given := range []string{";v=2", ";bytes=base64url;strings=1;text=*;v=2"} {
		spec := TaskSpec{Payload: [][]byte{{255}}, ContentType: jsonType + given}
		if sent, err := writeSpec(&spec, JSONCodec{}); err != nil || sent.ContentType != jsonType+";v=2;bytes=base64" {
			t.Error(given, sent, err)
		}
	}
	const plain = msgpackType + ";form=plain"
	for given, written := range map[string]string{plain: jsonFormType, jsonFormType: plain} {
		if sent := signalType(7, given, written); sent != jsonFormType {
			t.Error(given, sent)
		}
	}
}

// Without the counts, a strict reader decodes the forwarded text as base64.
func TestWriteSpec_KeepsTheCountsOfRawJSON(t *testing.T) {
	const given = base64Type + ";strings=0+1+1"
	raw := json.RawMessage(`["/w==","abcd"]`)
	for _, payload := range []any{raw, &raw} {
		sent, err := writeSpec(&TaskSpec{Payload: payload, ContentType: given}, JSONCodec{})
		if err != nil {
			t.Fatal(err)
		}
		if named := signalType(payload, given, jsonType); named != given {
			t.Error(named)
		}
		var read [][]byte
		if err := (JSONCodec{Strict: true}).Decode(sent.Payload, sent.ContentType, &read); err == nil || sent.ContentType != given {
			t.Errorf("%s was read as %q", sent.ContentType, read)
		}
	}
}

// Only bytes whose type names the codec's transforms are ambiguous.
func TestSignalType_KeepsTheCallersOwnLayersAndWarnsOnce(t *testing.T) {
	var log strings.Builder
	defer stdlog.SetFlags(stdlog.Flags())
	defer stdlog.SetOutput(stdlog.Writer())
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&log, nil)))
	hasWarnedOfNamedTransforms.Store(false)
	const mark, packed, reference = ";transform=mark", jsonType + ";transform=zlib", jsonType + ";transform=ref"
	for _, each := range []struct {
		given, written, want string
		warnings             int
	}{
		{reference, jsonType, reference, 0},
		{packed + mark, jsonType + mark, jsonType + mark, 0},
		{"", bytesType + mark, bytesType + mark, 0},
		{packed, bytesType, packed, 0},
		{jsonType + mark, bytesType + mark, jsonType + mark, 1},
		{packed + mark, bytesType + mark, packed + mark, 1},
	} {
		sent := signalType(nil, each.given, each.written)
		if sent != each.want || strings.Count(log.String(), "a signal's") != each.warnings {
			t.Error(each, sent, log.String())
		}
	}
}

// The inner codec may be a value or a pointer.
func TestTransformingCodec_ReadsItsOwnOutputWhenNested(t *testing.T) {
	packing := TransformingCodec{Inner: JSONCodec{}, Transforms: []Transform{ZlibTransform{}}}
	for _, inner := range []Codec{packing, &packing} {
		codec := TransformingCodec{Inner: inner, Transforms: []Transform{marking{}}}
		text, got := strings.Repeat("a", 2000), ""
		payload, contentType, _ := codec.Encode(text)
		if err := codec.Decode(payload, contentType, &got); err != nil || got != text {
			t.Error(got, err)
		}
	}
}

func TestWriteSpec_WarnsOfAValueWithTheTypeOfBytes(t *testing.T) {
	hasWarnedOfBytesType.Store(false)
	for _, payload := range []any{[]byte("x"), map[string]int{"a": 1}} {
		if _, err := writeSpec(&TaskSpec{Payload: payload, ContentType: bytesType}, JSONCodec{}); err != nil {
			t.Fatal(err)
		}
		if _, isBytes := payload.([]byte); hasWarnedOfBytesType.Load() == isBytes {
			t.Errorf("%T: warned = %t", payload, isBytes)
		}
	}
}
