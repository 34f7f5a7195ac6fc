package cronoq

import (
	"encoding/json"
	"maps"
	"math"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// OutboxSQL submits an [OutboxText] to the outbox and returns the task's key. It treats both strings
// as UTF-8 whatever the session's client_encoding, which pgx does not set. With an EUC database,
// connect with client_encoding=UTF8, or PostgreSQL refuses most text beyond ASCII.
const OutboxSQL = "SELECT convert_from(convert_to(cronoq_outbox.submit(" +
	"convert_from(convert_to($1, pg_client_encoding()), 'UTF8')" +
	"), 'UTF8'), pg_client_encoding()) AS key"

// OutboxText returns the argument for [OutboxSQL]; it does no IO. Run that
// statement in your own PostgreSQL transaction: it returns the task's key, and the task exists if
// and only if the transaction commits. The payload is encoded as JSON unless a codec is given.
func OutboxText(spec TaskSpec, codec ...Codec) (string, error) {
	var chosen Codec = JSONCodec{}
	if len(codec) > 0 && codec[0] != nil {
		chosen = codec[0]
	}
	task, err := writeSpec(&spec, chosen)
	if err != nil {
		return "", err
	}
	var writer outboxWriter
	object := writer.object(task.ProtoReflect())
	if writer.err != nil {
		return "", writer.err
	}
	if spec.SkipKindDefaults {
		object["kind_defaults"] = nil // Older servers ignore an unknown field only if it is null.
	}
	text, err := json.Marshal(object)
	return rawSeparators.Replace(string(text)), err
}

// rawSeparators undoes the two escapes beyond ASCII that encoding/json writes, which a SQL_ASCII
// database rejects. The first pair skips escaped backslashes.
var rawSeparators = strings.NewReplacer(`\\`, `\\`, `\u2028`, "\u2028", `\u2029`, "\u2029")

// outboxEnums has the prefix of each enum field's names, and the default, which is left out.
var outboxEnums = map[string]struct{ prefix, omitted string }{
	"priority":  {"PRIORITY_", ""}, // A stated priority replaces that of the kind.
	"on_miss":   {"MISS_POLICY_", "run_late"},
	"supersede": {"SUPERSEDE_", ""},
	"cond":      {"EDGE_COND_", "on_success"},
}

// outboxWriter converts a task to the JSON of the HTTP API. err is set by a value that would abort the
// caller's transaction.
type outboxWriter struct{ err error }

func (w *outboxWriter) object(message protoreflect.Message) map[string]any {
	object := map[string]any{}
	for field, value := range message.Range {
		switch name := string(field.Name()); {
		case name == "payload":
			object["payload_base64"] = value.Bytes()
		case name == "target":
			maps.Copy(object, w.object(value.Message()))
		case field.Enum() == nil:
			object[name] = w.value(name, value)
		default:
			known, enum := field.Enum().Values().ByNumber(value.Enum()), outboxEnums[name]
			if known == nil {
				w.err = invalidField(name, "unknown value %d", value.Enum())
			} else if text := word(string(known.Name()), enum.prefix); text != enum.omitted {
				object[name] = text
			}
		}
	}
	if retry, isRetry := message.Interface().(*pb.RetryPolicy); isRetry {
		object["jitter"] = retry.GetJitter()
		if retry.GetInheritJitter() {
			delete(object, "jitter")
			delete(object, "inherit_jitter")
		}
	}
	return object
}

func (w *outboxWriter) value(field string, value protoreflect.Value) any {
	switch value := value.Interface().(type) {
	case int64:
		return strconv.FormatInt(value, 10)
	case uint64:
		return strconv.FormatUint(value, 10)
	case float64:
		if math.IsNaN(value) || math.IsInf(value, 0) {
			w.err = invalidField(field, "must be a finite number")
		}
	case string:
		return w.text(field, value)
	case protoreflect.Message:
		return w.object(value)
	case protoreflect.List:
		items := make([]any, value.Len())
		for index := range items {
			items[index] = w.value(field, value.Get(index))
		}
		return items
	case protoreflect.Map:
		pairs := map[string]any{}
		for key, item := range value.Range {
			pairs[w.text(field, key.String())] = w.value(field, item)
		}
		return pairs
	}
	return value.Interface()
}

func (w *outboxWriter) text(field, text string) string {
	if strings.Contains(text, "\x00") {
		w.err = invalidField(field, "must not contain NUL")
	}
	return text
}
