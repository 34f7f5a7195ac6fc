package cronoq

import (
	"encoding/json"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"unicode/utf8"
	"weak"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The code and details by which programs tell failures apart.

const (
	failureInfoSince = 8
	detailsBytesMax  = 4096
	codeMax          = 256
)

// FailureInfo is the code and details that a handler gave its failure. The zero value means none.
type FailureInfo struct {
	// Code names the kind of failure, such as "out_of_stock".
	Code string
	// Details is one JSON value; nil if there are none.
	Details json.RawMessage
}

// Decode decodes the details into what into points to, as [JSONCodec] does. Absent details are null.
func (f FailureInfo) Decode(into any) error {
	if data, isBytes := into.(*[]byte); isBytes && data != nil { // The codec would give it the JSON text.
		*data = nil
		into = &data
	}
	if len(f.Details) == 0 {
		return JSONCodec{}.Decode([]byte("null"), jsonType, into)
	}
	return JSONCodec{}.Decode(f.Details, base64Type, into)
}

// WithCode wraps the error of a handler or step, and adds a code and details for programs. They are kept
// if this failure ends the task or the step, and [FailureOf] reads them. It returns nil for nil.
//
// The details may be nil. They are encoded as [JSONCodec] would, whatever the worker's codec. If that
// fails or takes more than 4096 bytes, they are dropped and the message says so. A [Cancel] is no failure,
// so it drops the code too, in the same way.
func WithCode(err error, code string, details any) error {
	if err == nil {
		return nil
	}
	// The server's limits apply here too, so that a step's error is the same before and on replay.
	coded := &codedError{cause: err, info: FailureInfo{Code: fmt.Sprintf("%.*s", codeMax, cleanText(code))}}
	if raw, problem := encodeDetails(details); problem != nil {
		coded.note = "\nits details were dropped: " + problem.Error()
	} else {
		coded.info.Details = raw
	}
	return coded
}

func encodeDetails(details any) (raw []byte, err error) {
	if details == nil {
		return nil, nil
	}
	defer func() {
		if thrown := recover(); thrown != nil {
			err = fmt.Errorf("they cannot be encoded: panic: %v", thrown)
		}
	}()
	if raw, _, err = encodeJSON(details); err != nil {
		return nil, fmt.Errorf("they cannot be encoded: %w", err)
	}
	if !utf8.Valid(raw) {
		return nil, errors.New("they cannot be encoded: they are not valid UTF-8")
	}
	if len(raw) > detailsBytesMax {
		return nil, fmt.Errorf("they have %d bytes, and the limit is %d", len(raw), detailsBytesMax)
	}
	// Only a json.RawMessage or MarshalJSON can write one, and the server would drop such details.
	if hasLoneSurrogate(raw) {
		return nil, errors.New("they cannot be encoded: a string has a lone surrogate")
	}
	return raw, nil
}

// FailureOf returns the code and details of the outermost [*TaskFailedError], [*SubtaskFailedError],
// [*StepFailedError] or error of [WithCode] in an error's chain. A handler that returns such an error
// fails its task with them.
//
// Among joined errors, those of a permanent failure win, and those of a snooze beside a failure do not count.
func FailureOf(err error) FailureInfo {
	var first FailureInfo
	_, hasPermanent := errors.AsType[*PermanentError](err)
	for _, carrier := range carriersIn(err) {
		info := carrier.failureInfo()
		if _, isPermanent := errors.AsType[*PermanentError](carrier); isPermanent && !info.isZero() {
			return info
		}
		if first.isZero() && !hasPermanent && (!IsSnooze(carrier) || IsSnooze(err)) {
			first = info
		}
	}
	return first
}

// droppedCodeNote returns what to add to the reason of a [Cancel] that [WithCode] has wrapped.
func droppedCodeNote(err error) string {
	for _, carrier := range carriersIn(err) {
		if _, isCancel := errors.AsType[*CancelError](carrier); isCancel && !carrier.failureInfo().isZero() {
			return "\nits code and details were dropped: a cancel has none"
		}
	}
	return ""
}

// carriersIn returns the outermost carrier of each branch of an error's tree.
func carriersIn(err error) (found []failureCarrier) {
	switch err := err.(type) {
	case failureCarrier:
		return []failureCarrier{err}
	case *PermanentError: // It makes the code that it wraps that of a permanent failure.
		return []failureCarrier{&codedError{cause: err, info: FailureOf(err.Err)}}
	case interface{ As(any) bool }: // Some lists of errors show their members only this way.
		var carrier failureCarrier
		if err.As(&carrier) {
			found = append(found, carrier)
		}
	}
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		found = append(found, carriersIn(err.Unwrap())...)
	case interface{ Unwrap() []error }:
		for _, member := range err.Unwrap() {
			found = append(found, carriersIn(member)...)
		}
	}
	return found
}

type failureCarrier interface {
	error
	failureInfo() FailureInfo
}

type codedError struct {
	cause error
	info  FailureInfo
	note  string
}

// Error returns the cause's message, and why details were dropped.
func (e *codedError) Error() string { return e.cause.Error() + e.note }

// Unwrap returns the cause.
func (e *codedError) Unwrap() error { return e.cause }

func (e *codedError) failureInfo() FailureInfo         { return e.info }
func (e *TaskFailedError) failureInfo() FailureInfo    { return attachedTo(e) }
func (e *SubtaskFailedError) failureInfo() FailureInfo { return attachedTo(e) }
func (e *StepFailedError) failureInfo() FailureInfo    { return attachedTo(e) }

// attached maps a weak pointer to an error to its FailureInfo, until the error is collected. A new field
// in those errors would break programs' unkeyed literals, and a wrapper their type assertions.
var attached sync.Map

func attach[E any](err *E, info FailureInfo) *E {
	if !info.isZero() {
		var key any = weak.Make(err)
		attached.Store(key, info)
		runtime.AddCleanup(err, attached.Delete, key)
	}
	return err
}

func attachedTo[E any](err *E) FailureInfo {
	found, _ := attached.Load(weak.Make(err))
	runtime.KeepAlive(err)
	info, _ := found.(FailureInfo)
	return info
}

func (f FailureInfo) isZero() bool { return f.Code == "" && len(f.Details) == 0 }

func readFailure(message *pb.FailureInfo) FailureInfo {
	return FailureInfo{Code: message.GetCode(), Details: message.GetDetails()}
}

func writeFailure(info FailureInfo) *pb.FailureInfo {
	if info.isZero() {
		return nil
	}
	return &pb.FailureInfo{Code: info.Code, Details: info.Details}
}

// warnOfLostCodes warns once if the server is too old for a report's code and details (WP-93).
func (s *session) warnOfLostCodes(sent *sentReports) {
	if s.version >= failureInfoSince || s.codesLogger == nil {
		return
	}
	for _, row := range sent.rows {
		if row.report.GetFail().GetFailure() != nil || row.report.GetRecord().GetFailureInfo() != nil {
			// The session is locked, and the logger may call the worker.
			go s.codesLogger.Warn("cronoq: this server drops the codes and details of failures", "needs_protocol", failureInfoSince)
			s.codesLogger = nil
			return
		}
	}
}
