package cronoq

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// What a handler's end means for its task: the ends that a handler can choose, and the outcomes that
// a worker reports.

// RetryableError ends an attempt as failed; another may succeed. Made by Retryable and RetryAfter.
type RetryableError struct {
	// Err is the cause.
	Err error
	// After replaces the backoff before the next attempt; nil leaves it.
	After *time.Duration
}

// Retryable returns an error that fails the attempt; the format is that of fmt.Errorf. Any error that
// is none of this package's has the same effect.
func Retryable(format string, arguments ...any) error {
	return &RetryableError{Err: fmt.Errorf(format, arguments...)}
}

// RetryAfter returns an error that fails the attempt and has the next one wait for that long; a
// negative time is none.
func RetryAfter(after time.Duration, format string, arguments ...any) error {
	return &RetryableError{Err: fmt.Errorf(format, arguments...), After: new(max(after, 0))}
}

// Error says why.
func (e *RetryableError) Error() string { return e.Err.Error() }

// Unwrap returns what was wrapped by %w.
func (e *RetryableError) Unwrap() error { return e.Err }

// SnoozeError puts a task off without using an attempt. Made by Snooze.
type SnoozeError struct {
	// Delay is the time until the handler runs again.
	Delay time.Duration
	// Reason becomes part of the task's message.
	Reason string
}

// Snooze returns an error that puts the task off without using an attempt, as after an HTTP 429. The
// handler runs again after the delay, or after 24 hours if that is sooner; a negative delay is none.
//
// After 1000 snoozes in a row, the next counts as a failed attempt. A server before protocol version 8
// counts each, and the task's message says so.
func Snooze(delay time.Duration, reason string) error {
	return &SnoozeError{Delay: delay, Reason: reason}
}

// Error says why.
func (e *SnoozeError) Error() string { return "snoozed: " + e.Reason }

// IsSnooze reports whether an error puts its task off. That is so if it is or wraps a [SnoozeError], and
// is joined with nothing but snoozes, cancelled contexts and [ErrSuspended]: a snooze hides no failure.
func IsSnooze(err error) bool {
	_, hasSnooze := errors.AsType[*SnoozeError](err)
	return hasSnooze && !hasFailure(err)
}

// longestSnooze returns the snooze with the longest delay in an error's tree, or nil.
func longestSnooze(err error) *SnoozeError {
	longest, _ := errors.AsType[*SnoozeError](err)
	var joined interface{ Unwrap() []error }
	if longest != nil && errors.As(err, &joined) {
		for _, member := range joined.Unwrap() {
			if snooze := longestSnooze(member); snooze != nil && snooze.Delay > longest.Delay {
				longest = snooze
			}
		}
	}
	return longest
}

// longestDelay returns the longest delay that an error or one joined with it asks for, or 0.
func longestDelay(err error) (longest time.Duration) {
	switch err := err.(type) {
	case *SnoozeError:
		return err.Delay
	case *RetryableError:
		if err.After != nil {
			return *err.After
		}
		return longestDelay(err.Err)
	case interface{ Unwrap() error }:
		return longestDelay(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, member := range err.Unwrap() {
			longest = max(longest, longestDelay(member))
		}
	}
	return longest
}

// hasFailure reports whether some leaf of an error's tree is no snooze, cancellation or suspension.
func hasFailure(err error) bool {
	switch err := err.(type) {
	case nil:
		return false
	case interface{ Unwrap() error }:
		if wrapped := err.Unwrap(); wrapped != nil {
			return hasFailure(wrapped)
		}
	case interface{ Unwrap() []error }:
		if joined := err.Unwrap(); len(joined) > 0 {
			return slices.ContainsFunc(joined, hasFailure)
		}
	}
	_, isSnooze := errors.AsType[*SnoozeError](err)
	return !isSnooze && !isCancellation(err) && !errors.Is(err, ErrSuspended)
}

// PermanentError fails the task permanently. Made by Permanent.
type PermanentError struct {
	// Err is the cause.
	Err error
}

// Permanent returns an error that fails the task permanently; the format is that of fmt.Errorf.
func Permanent(format string, arguments ...any) error {
	return &PermanentError{Err: fmt.Errorf(format, arguments...)}
}

// Error says why.
func (e *PermanentError) Error() string { return e.Err.Error() }

// Unwrap returns what was wrapped by %w.
func (e *PermanentError) Unwrap() error { return e.Err }

// CancelError cancels the task of the handler that returns it. Made by Cancel.
type CancelError struct {
	// Reason becomes the task's message.
	Reason string
}

// Cancel returns an error that cancels the handler's task.
func Cancel(reason string) error { return &CancelError{Reason: reason} }

// Error says why.
func (e *CancelError) Error() string { return "cancelled: " + e.Reason }

// RejectError returns the attempt without running it, for another worker. Made by Reject.
type RejectError struct {
	// Reason is a human-readable explanation.
	Reason string
}

// Reject returns an error that returns the attempt without running it; it does not count as a try.
func Reject(reason string) error { return &RejectError{Reason: reason} }

// Error says why.
func (e *RejectError) Error() string { return "rejected: " + e.Reason }

const (
	messageBytesMax = 32 * 1024
	cutMark         = " … (cut)"
	snoozeReasonMax = 256
	snoozeCounts    = "snoozed, but this server is too old for that, so the attempt counts"
)

// outcome is how an attempt ended, or a step that it recorded.
type outcome interface{ isOutcome() }

// completed: the handler returned a value.
type completed struct {
	output      []byte
	contentType string
}

// failed: the attempt failed.
type failed struct {
	message        string
	isPermanent    bool
	retryAfter     *time.Duration
	keepsBackoff   bool
	isInterrupted  bool
	isStillRunning bool
	isSnoozed      bool // The message is then the handler's reason.
	info           FailureInfo
	detail         *failureDetail // Nil for a handler without steps and waits.
}

// delayed returns the same failure, retried no sooner than an error beside it has asked (WP-17).
func (f failed) delayed(delay time.Duration) failed {
	if !f.isPermanent && !f.isSnoozed && delay > 0 && (f.retryAfter == nil || delay > *f.retryAfter) {
		f.keepsBackoff = f.keepsBackoff || f.retryAfter == nil
		f.retryAfter = &delay
	}
	return f
}

// failureDetail is what a journal adds to a failure.
type failureDetail struct {
	unhandled         []entryKey
	undecodableSignal string
	place             string
	stepRetry         *pb.StepRetry
}

func (d *failureDetail) write(fail *pb.Fail) {
	fail.UndecodableSignal, fail.Place, fail.StepRetry = d.undecodableSignal, d.place, d.stepRetry
	for _, key := range d.unhandled {
		if key == stepKey(key.name) {
			fail.UnhandledSteps = append(fail.UnhandledSteps, key.name)
		} else {
			fail.UnhandledWaits = append(fail.UnhandledWaits, key.name)
		}
	}
}

// interrupted is the outcome of an attempt that the worker's own stop ended (WP-42).
var interrupted = failed{message: string(stopStopped), isInterrupted: true}

// leftRunning is the outcome of a handler that the worker could not stop.
var leftRunning = failed{message: string(stopStopped), isInterrupted: true, isStillRunning: true}

// nacked: the attempt was returned without being run.
type nacked struct{ reason string }

// givenBack: a lease was returned without having started, which is no rejection.
type givenBack struct{ reason string }

// cancelled: the handler cancelled its task, or ended after the server cancelled it.
type cancelled struct{ reason string }

// suspended: the attempt ended to wait.
type suspended struct {
	waits []*pb.JournalWait
	first string // The name of a First; empty if it waits for all.
}

// restarted: the attempt ended to continue the task with an empty journal.
type restarted struct {
	payload     []byte
	contentType string
}

// recorded: the attempt finished a step and continues.
type recorded struct {
	step    *pb.StepRecord
	durable chan struct{} // Closed at the receipt.
}

func (suspended) isOutcome() {}
func (restarted) isOutcome() {}
func (recorded) isOutcome()  {}
func (completed) isOutcome() {}
func (failed) isOutcome()    {}
func (nacked) isOutcome()    {}
func (givenBack) isOutcome() {}
func (cancelled) isOutcome() {}

// outcomeOf is what an error that a handler returned means.
func outcomeOf(err error) outcome {
	var permanent *PermanentError
	var cancel *CancelError
	var reject *RejectError
	var retryable *RetryableError
	switch {
	case errors.As(err, &permanent):
		return failed{message: err.Error(), isPermanent: true, info: FailureOf(err)}
	case errors.As(err, &cancel):
		return cancelled{cancel.Reason + droppedCodeNote(err)}
	case errors.As(err, &reject):
		return nacked{reject.Reason}
	case IsSnooze(err):
		snooze := longestSnooze(err)
		reason := fmt.Sprintf("%.*s", snoozeReasonMax, snooze.Reason)
		return failed{message: reason, retryAfter: new(max(snooze.Delay, 0)), isSnoozed: true}
	case errors.As(err, &retryable):
		return failed{message: err.Error(), retryAfter: retryable.After, info: FailureOf(err)}.delayed(longestDelay(err))
	}
	return failed{message: err.Error(), info: FailureOf(err)}.delayed(longestDelay(err))
}

// cleanMessage returns text that every store can hold (WP-19).
func cleanMessage(text string) string {
	text = cleanText(text)
	if len(text) <= messageBytesMax {
		return text
	}
	end := messageBytesMax - len(cutMark)
	for !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + cutMark
}

func cleanText(text string) string {
	return strings.ToValidUTF8(strings.ReplaceAll(text, "\x00", "\ufffd"), "\ufffd")
}

func writeReport(lease uint64, how outcome) *pb.Report {
	switch how := how.(type) {
	case completed:
		return &pb.Report{Report: &pb.Report_Complete{Complete: &pb.Complete{
			Lease: lease, Output: how.output, ContentType: how.contentType,
		}}}
	case failed:
		fail := &pb.Fail{
			Lease: lease, Message: cleanMessage(how.message), Permanent: how.isPermanent,
			Interrupted: how.isInterrupted, StillRunning: how.isStillRunning, Failure: writeFailure(how.info),
		}
		if how.isSnoozed { // WP-94
			fail.Snooze, fail.Message = &pb.Snooze{Reason: fail.Message}, snoozeCounts
			if how.message != "" {
				fail.Message += ": " + fail.Snooze.Reason
			}
		}
		if how.retryAfter != nil {
			fail.RetryAfterS = new(how.retryAfter.Seconds())
			fail.KeepsBackoff = how.keepsBackoff
		}
		if how.detail != nil {
			how.detail.write(fail)
		}
		return &pb.Report{Report: &pb.Report_Fail{Fail: fail}}
	case recorded:
		return &pb.Report{Report: &pb.Report_Record{Record: how.step}}
	case suspended:
		suspend := &pb.Suspend{Lease: lease, Waits: how.waits, First: how.first}
		return &pb.Report{Report: &pb.Report_Suspend{Suspend: suspend}}
	case restarted:
		restart := &pb.Restart{Lease: lease, Payload: how.payload, ContentType: how.contentType}
		return &pb.Report{Report: &pb.Report_Restart{Restart: restart}}
	case nacked:
		nack := &pb.Nack{Lease: lease, Reason: cleanMessage(how.reason)}
		return &pb.Report{Report: &pb.Report_Nack{Nack: nack}}
	case givenBack:
		nack := &pb.Nack{Lease: lease, Reason: how.reason, Unstarted: true}
		return &pb.Report{Report: &pb.Report_Nack{Nack: nack}}
	case cancelled:
		cancel := &pb.Cancelled{Lease: lease, Reason: cleanMessage(how.reason)}
		return &pb.Report{Report: &pb.Report_Cancelled{Cancelled: cancel}}
	}
	panic(fmt.Sprintf("cronoq: unknown outcome %T", how))
}

// singleReport is a report as the message that old servers know.
func singleReport(report *pb.Report) *pb.WorkerMessage {
	switch report := report.Report.(type) {
	case *pb.Report_Complete:
		return &pb.WorkerMessage{Message: &pb.WorkerMessage_Complete{Complete: report.Complete}}
	case *pb.Report_Fail:
		return &pb.WorkerMessage{Message: &pb.WorkerMessage_Fail{Fail: report.Fail}}
	case *pb.Report_Nack:
		return &pb.WorkerMessage{Message: &pb.WorkerMessage_Nack{Nack: report.Nack}}
	case *pb.Report_Cancelled:
		return &pb.WorkerMessage{Message: &pb.WorkerMessage_Cancelled{Cancelled: report.Cancelled}}
	}
	panic(fmt.Sprintf("cronoq: unknown report %T", report.Report))
}
