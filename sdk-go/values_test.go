package cronoq

import (
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"reflect"
	"strconv"
	"testing"
	"time"
)

type tableValue struct {
	Type, Text  string
	Keys, Items []tableValue
}

type tableCell struct {
	Wire, Write string
	Arrives     *tableValue
	Go          *tableCell
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func (v tableValue) native() any {
	switch v.Type {
	case "null":
		return nil
	case "bool":
		return v.Text == "true"
	case "int":
		if signed, err := strconv.ParseInt(v.Text, 10, 64); err == nil {
			return signed
		}
		return must(strconv.ParseUint(v.Text, 10, 64))
	case "float":
		return must(strconv.ParseFloat(v.Text, 64))
	case "string":
		return v.Text
	case "bytes":
		return must(hex.DecodeString(v.Text))
	case "time":
		return must(time.Parse(time.RFC3339, v.Text))
	case "list":
		return each(v.Items, tableValue.native)
	case "map":
		if len(v.Keys) > 0 && v.Keys[0].Type == "int" {
			return nativeMap[int64](v)
		}
		return nativeMap[string](v)
	}
	panic("unknown type " + v.Type)
}

func nativeMap[K comparable](v tableValue) map[K]any {
	made := map[K]any{}
	for index, key := range v.Keys {
		made[key.native().(K)] = v.Items[index].native()
	}
	return made
}

// canonical prints a value so that numbers compare by value and all else by type too.
func canonical(value any) string {
	switch value := value.(type) {
	case float64:
		return strconv.FormatFloat(value, 'f', -1, 64)
	case time.Time:
		return value.UTC().String()
	case string, []byte:
		return fmt.Sprintf("%T%q", value, value)
	case []any:
		return fmt.Sprint(each(value, canonical))
	}
	if held := reflect.ValueOf(value); held.Kind() == reflect.Map {
		pairs := map[string]string{}
		for key, item := range held.Seq2() {
			pairs[canonical(key.Interface())] = canonical(item.Interface())
		}
		return fmt.Sprint(pairs)
	}
	return fmt.Sprint(value)
}

func TestValues_MatchTheSharedTable(t *testing.T) {
	var table struct {
		Vectors []struct {
			Name          string
			Value         tableValue
			JSON, Msgpack tableCell
		}
	}
	err := json.Unmarshal(must(os.ReadFile("../conformance/vectors/values.json")), &table)
	if err != nil || len(table.Vectors) == 0 {
		t.Fatal(err)
	}
	for _, row := range table.Vectors {
		for codec, cell := range map[Codec]tableCell{JSONCodec{}: row.JSON, MsgpackCodec{}: row.Msgpack} {
			t.Run(fmt.Sprintf("%s/%T", row.Name, codec), func(t *testing.T) {
				checkCell(t, codec, row.Value, cell)
			})
		}
	}
}

func checkCell(t *testing.T, codec Codec, value tableValue, cell tableCell) {
	wire := func(text string) []byte {
		if codec == (JSONCodec{}) {
			return []byte(text)
		}
		return must(hex.DecodeString(text))
	}
	own := or(cell.Go, &tableCell{})
	if own.Write != "no_type" {
		native := value.native()
		if value.Type == "float" && value.Text == "NaN" {
			native = math.Float64frombits(0x7ff8 << 48) // The table's bit pattern.
		}
		payload, _, err := codec.Encode(native)
		if expected := or(own.Wire, cell.Wire); expected == "" || own.Write == "refused" {
			if !errors.Is(err, ErrPayload) {
				t.Errorf("not refused: %q, %v", payload, err)
			}
		} else if err != nil || string(payload) != string(wire(expected)) {
			t.Errorf("wrote %q, %v", payload, err)
		}
	}
	if cell.Wire != "" {
		var got any
		expected := or(own.Arrives, or(cell.Arrives, &value)).native()
		if err := codec.Decode(wire(cell.Wire), "", &got); err != nil || canonical(got) != canonical(expected) {
			t.Errorf("read %#v, %v", got, err)
		}
	}
}

func TestJSON_KeepsLargeIntegersInNestedInterfaces(t *testing.T) {
	type item struct {
		Values []any
		Raw    json.Number
	}
	var got map[string]item
	payload := `{"a":{"Values":[1,0.5,9007199254740993,100000000000000000000,100000000000000000001],"Raw":7}}`
	expected := item{[]any{1.0, 0.5, int64(1<<53 + 1), 1e20, json.Number("100000000000000000001")}, "7"}
	if err := (JSONCodec{}).Decode([]byte(payload), "", &got); err != nil || !reflect.DeepEqual(got["a"], expected) {
		t.Errorf("got %#v, %v", got, err)
	}
}

func TestCodecs_RefuseTextThatIsNotUTF8(t *testing.T) {
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		for _, value := range []any{"caf\xe9", []*order{{Customer: "\xff"}}, map[string]int{"\xff": 1}} {
			if _, _, err := codec.Encode(value); !errors.Is(err, ErrPayload) {
				t.Errorf("%T, %v: got %v", codec, value, err)
			}
		}
		if _, _, err := codec.Encode([]any{"\ufffd", `\ufffd`, json.RawMessage(`"\ufffd"`), nil}); err != nil {
			t.Error(err)
		}
	}
}

func TestMsgpack_RefusesIntegersThatOverflowTheirTarget(t *testing.T) {
	for _, each := range []struct {
		value, into any
		fits        bool
	}{
		{127, new(int8), true}, {128, new(int8), false}, {-1, new(uint64), false},
		{uint64(math.MaxUint64), new(uint64), true}, {uint64(math.MaxUint64), new(int64), false},
		{map[int]int{300: 1}, new(map[uint8]int), false},
		{[]any{map[string]any{"other": []int{1}, "cents": uint64(1 << 63)}}, new([]*order), false},
	} {
		payload, _, _ := MsgpackCodec{}.encode(each.value)
		err := MsgpackCodec{}.Decode(payload, "", each.into)
		if (err == nil) != each.fits {
			t.Errorf("%v into %T: got %v", each.value, each.into, err)
		}
	}
}

func TestDecode_RefusesATargetThatIsNoPointer(t *testing.T) {
	for _, into := range []any{nil, order{}, (*order)(nil)} {
		if err := (JSONCodec{}).Decode([]byte("{}"), "", into); !errors.Is(err, ErrPayload) {
			t.Errorf("%T: got %v", into, err)
		}
	}
}

func TestCodecs_TakeNamedTypesAsTheirUnderlyingOnes(t *testing.T) {
	type html string
	type blob []byte
	type page struct {
		Parts map[html][]html
		Image blob
	}
	for _, codec := range []Codec{JSONCodec{}, MsgpackCodec{}} {
		for _, value := range []any{html("<p>"), blob("\xff"), page{map[html][]html{"a": {"b"}}, blob("c")}} {
			into := reflect.New(reflect.TypeOf(value))
			payload, contentType, err := codec.Encode(value)
			if err == nil {
				err = codec.Decode(payload, contentType, into.Interface())
			}
			if err != nil || !reflect.DeepEqual(into.Elem().Interface(), value) {
				t.Errorf("%T, %#v: got %#v, %v", codec, value, into.Elem(), err)
			}
		}
	}
}
