package cronoq

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Checks made before a value joins a request that callers share. Protobuf refuses a whole message for
// one string that is not UTF-8, and older servers refuse a whole request for one id of 0.

// invalidField returns an ErrInvalidField that names the field, as the server's do.
func invalidField(field, format string, arguments ...any) *Error {
	made := failure(ErrInvalidField, "%s: %s", field, fmt.Sprintf(format, arguments...))
	made.Details, made.NotExecuted = map[string]string{"field": field}, true
	return made
}

// atIndex adds to an error which task of a batch caused it.
func atIndex(err error, index int) error {
	cause, isOurs := errors.AsType[*Error](err)
	if !isOurs {
		return fmt.Errorf("tasks[%d]: %w", index, err)
	}
	made := *cause
	made.Message = fmt.Sprintf("tasks[%d]: %s", index, cause.Message)
	made.Details = map[string]string{"index": strconv.Itoa(index)}
	maps.Copy(made.Details, cause.Details)
	return &made
}

func validateID(field string, id uint64) error {
	if id == 0 {
		return invalidField(field, "0 is not a task id")
	}
	return nil
}

// validateTask runs for every submit, so it avoids the reflection of validateStrings.
func validateTask(task *pb.TaskSpec) *Error {
	if task.TimeoutS != nil && task.GetTimeoutS() <= 0 {
		return invalidField("timeout_s", "must be positive; leave Timeout nil for no limit")
	}
	for index, dep := range task.GetDeps() {
		target := dep.GetTarget()
		if target.GetId() == 0 && target.GetKey() == "" {
			return invalidField(fmt.Sprintf("deps[%d]", index), "needs a task id above 0 or a key")
		}
		if err := validateText("deps", target.GetKey()); err != nil {
			return err
		}
	}
	for name := range task.GetResources() {
		if err := validateText("resources", name); err != nil {
			return err
		}
	}
	return cmp.Or(
		validateText("kind", task.GetKind()), validateText("pool", task.GetPool()),
		validateText("key", task.GetKey()), validateText("tenant", task.GetTenant()),
		validateText("content_type", task.GetContentType()), validateText("sequence", task.GetSequence()),
		validatePairs("tags", task.GetTags()), validatePairs("labels", task.GetLabels()),
		validatePairs("trace_context", task.GetTraceContext()),
	)
}

func validateText(field, text string) *Error {
	if !utf8.ValidString(text) {
		return invalidField(field, "%.64q is not valid UTF-8", text)
	}
	return nil
}

func validatePairs(field string, pairs map[string]string) *Error {
	for name, value := range pairs {
		if err := cmp.Or(validateText(field, name), validateText(field, value)); err != nil {
			return err
		}
	}
	return nil
}

// validateStrings finds a string that is not UTF-8 anywhere in a message.
func validateStrings(message proto.Message) *Error {
	for field, value := range message.ProtoReflect().Range {
		if err := validateValue(string(field.Name()), value); err != nil {
			return err
		}
	}
	return nil
}

func validateValue(field string, value protoreflect.Value) (err *Error) {
	switch value := value.Interface().(type) {
	case string:
		return validateText(field, value)
	case protoreflect.Message:
		return validateStrings(value.Interface())
	case protoreflect.List:
		for index := range value.Len() {
			err = cmp.Or(err, validateValue(field, value.Get(index)))
		}
	case protoreflect.Map:
		for key, item := range value.Range {
			err = cmp.Or(err, validateValue(field, key.Value()), validateValue(field, item))
		}
	}
	return err
}
