package cronoq

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"strings"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

// Which error a refusal, a failed task or a broken call becomes. Every error of a call is an [*Error]
// that wraps a sentinel. Those of the server's refusals are generated into reasons.go.

// The sentinels of failures that are not the server's refusals.
var (
	ErrTaskFailed        = top("the task ended without success")
	ErrOutputUnavailable = top("the output is no longer kept")
	ErrPayload           = top("invalid payload")
	ErrGaveUp            = top("the worker gave up after a fatal error")
	ErrClosed            = top("the client or worker is closed")
)

// ErrorReason is why a server refused, the same in every SDK. The values are the wire names in
// lower case; a newer server may send words that have no constant here.
type ErrorReason string

// byReason finds the sentinel of a reason; filled while the sentinels are made.
var byReason = map[ErrorReason]error{}

// sentinel is one node of the tree of errors.
type sentinel struct {
	text   string
	reason ErrorReason
	parent error
}

func (s *sentinel) Error() string { return "cronoq: " + s.text }

func (s *sentinel) Unwrap() error { return s.parent }

func top(text string) error { return &sentinel{text: text} }

func under(parent error, reason ErrorReason) error {
	made := &sentinel{text: strings.ReplaceAll(string(reason), "_", " "), reason: reason, parent: parent}
	byReason[reason] = made
	return made
}

// Error is how a call failed. Compare it with the Err sentinels by errors.Is.
type Error struct {
	// Reason is the server's reason; empty if it gave none.
	Reason ErrorReason
	// Message is the human-readable description.
	Message string
	// Details is what the server added: field, limit, shard, endpoint, index and the like.
	Details map[string]string
	// NotExecuted is true when the server certainly did nothing. False means unknown.
	NotExecuted bool

	kind  error
	cause error
}

// Error returns the message.
func (e *Error) Error() string {
	if e.Message != "" {
		return "cronoq: " + e.Message
	}
	return e.kind.Error()
}

// Unwrap returns the sentinel and, if there is one, the error that led here.
func (e *Error) Unwrap() []error {
	if e.cause == nil {
		return []error{e.kind}
	}
	return []error{e.kind, e.cause}
}

// isLost reports whether the call got no verdict, and so may have been executed.
func (e *Error) isLost() bool {
	isUnanswered := errors.Is(e.kind, ErrUnavailable) || errors.Is(e.kind, ErrDeadline)
	return isUnanswered && !e.NotExecuted && e.Details["executed"] != "false"
}

// afterLostTry returns the refusal of a retry, adding that an earlier try may have been executed.
func (e *Error) afterLostTry() *Error {
	if e.isLost() || e.Details["executed"] == "unknown" {
		return e
	}
	marked := *e // The tasks of a request share its error.
	marked.Message += "; an earlier try may have been executed"
	marked.Details, marked.NotExecuted = map[string]string{}, false
	maps.Copy(marked.Details, e.Details)
	marked.Details["executed"] = "unknown"
	return &marked
}

// TaskFailedError is what Result returns for a task that ended without success. It wraps
// ErrTaskFailed. [FailureOf] reads the code and details of the failure.
type TaskFailedError struct {
	// TaskID is the task's id.
	TaskID uint64
	// Status is how it ended.
	Status TaskStatus
	// Message is what the worker or server said about it.
	Message string
	// SupersededBy is the task that cancelled this one by superseding it; 0 if none did.
	SupersededBy uint64
}

// Error says which task ended how, and why.
func (e *TaskFailedError) Error() string {
	text := fmt.Sprintf("cronoq: task %d %s", e.TaskID, e.Status)
	if e.Message != "" {
		text += ": " + e.Message
	}
	return text
}

// Unwrap returns ErrTaskFailed.
func (e *TaskFailedError) Unwrap() error { return ErrTaskFailed }

// failure makes an error of a kind with a message of its own.
func failure(kind error, format string, arguments ...any) *Error {
	made := &Error{Message: fmt.Sprintf(format, arguments...), kind: kind}
	if node, isNode := kind.(*sentinel); isNode {
		made.Reason = node.reason
	}
	return made
}

// byCode is for servers that give no reason.
var byCode = map[codes.Code]error{
	codes.InvalidArgument:    ErrInvalidRequest,
	codes.OutOfRange:         ErrInvalidRequest,
	codes.Unauthenticated:    ErrUnauthenticated,
	codes.PermissionDenied:   ErrPermissionDenied,
	codes.NotFound:           ErrNotFound,
	codes.FailedPrecondition: ErrConflict,
	codes.AlreadyExists:      ErrConflict,
	codes.Aborted:            ErrUnavailable,
	codes.Canceled:           ErrUnavailable,
	codes.ResourceExhausted:  ErrExhausted,
	codes.Unavailable:        ErrUnavailable,
	codes.DeadlineExceeded:   ErrDeadline,
	codes.DataLoss:           ErrWatchLost,
	codes.Unimplemented:      ErrUnsupported,
}

const errorDomain = "cronoq"

// callError returns the error for a call that failed, with what its metadata said.
func callError(err error, headers ...metadata.MD) *Error {
	from := status.Convert(err)
	made := statusError(from.Proto(), "")
	for _, header := range headers {
		for key, values := range header {
			if strings.HasPrefix(key, "cronoq-") && len(values) > 0 {
				made.Details[key] = values[0]
			}
		}
	}
	if _, isUnsent := errors.AsType[unsentError](err); isUnsent {
		made.NotExecuted = true
	}
	// gRPC rejects an oversized message before the server can give a reason. Retrying cannot help.
	if made.Reason == "" && from.Code() == codes.ResourceExhausted &&
		strings.Contains(from.Message(), "larger than max") {
		made.kind, made.Reason, made.NotExecuted = ErrTooLarge, ReasonTooLarge, true
	}
	if made.Reason == "" && isCutOff(from.Code(), from.Message()) {
		made.kind = ErrUnavailable
	}
	made.cause = err
	return made
}

var proxyOutage = regexp.MustCompile(`^unexpected HTTP status code received from server: (408|5\d\d) `)

// isCutOff recognizes gRPC's texts for the ways in which a proxy ends a stream whose server has died.
// A proxy's 400 or 403, invalid framing and the size limit have the same codes, and also neither
// trailers nor a typed cause, so a test pins the texts.
func isCutOff(code codes.Code, message string) bool {
	if code == codes.Unknown {
		return proxyOutage.MatchString(message)
	}
	isReset := strings.HasPrefix(message, "stream terminated by RST_STREAM")
	if code != codes.Internal {
		return isReset && (code == codes.ResourceExhausted || code == codes.PermissionDenied)
	}
	return isReset || message == "unexpected EOF" ||
		message == "server closed the stream without sending trailers"
}

// statusError returns the error for a status that travels inside a message. The place, such as
// "tasks[3].", is where in the request the fault is; it is left out, since the caller knows of one
// task only and not of the request that carried it.
func statusError(from *rpcstatus.Status, place string) *Error {
	made := &Error{Message: strings.TrimPrefix(from.GetMessage(), place), Details: map[string]string{}}
	for _, detail := range from.GetDetails() {
		info := new(errdetails.ErrorInfo)
		if detail.UnmarshalTo(info) != nil || info.GetDomain() != errorDomain {
			continue
		}
		made.Reason = reasonOf(info.GetReason())
		maps.Copy(made.Details, info.GetMetadata())
		break
	}
	if place != "" {
		delete(made.Details, "index")
		for name, text := range made.Details {
			made.Details[name] = strings.TrimPrefix(text, place)
		}
	}
	made.kind = kindOf(made.Reason, codes.Code(from.GetCode()))
	made.NotExecuted = made.Reason == ReasonNotLeader || made.Reason == ReasonStopping
	if made.Message == "" {
		made.Message = strings.ToLower(codes.Code(from.GetCode()).String())
	}
	// A server's own refusals have a reason.
	if made.Reason == "" && codes.Code(from.GetCode()) == codes.Unimplemented {
		made.Message = "this server is too old for this call; upgrade it (" + made.Message + ")"
	}
	return made
}

func kindOf(reason ErrorReason, code codes.Code) error {
	if kind, isKnown := byReason[reason]; isKnown {
		return kind
	}
	if kind, isKnown := byCode[code]; isKnown {
		return kind
	}
	return ErrInternal
}

func reasonOf(word string) ErrorReason {
	return ErrorReason(strings.TrimPrefix(strings.ToLower(word), "error_reason_"))
}

// unsentError marks the gRPC error of a call that no server has processed.
type unsentError struct{ error }

// GRPCStatus returns the status of the wrapped error.
func (e unsentError) GRPCStatus() *status.Status { return status.Convert(e.error) }
