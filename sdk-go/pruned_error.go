package cronoq

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Makes the errors of handlers and steps safe to examine. The functions of package errors panic at a
// wrapped nil pointer, and never return from a circular chain.

// pruned returns an error with such causes replaced by their text. An error without any is returned as it is.
func pruned(err error) error {
	if members, _ := membersOf(err); len(members) > 0 {
		if replacement := replacementOf(err, map[error]bool{}); replacement != nil {
			return replacement
		}
	}
	return err
}

// isCancellation reports whether an error wraps context.Canceled or gRPC's form of it, and false if its
// methods panic.
func isCancellation(err error) bool {
	defer func() { _ = recover() }()
	err = pruned(err)
	return errors.Is(err, context.Canceled) || status.Code(err) == codes.Canceled
}

// replacementOf returns a pruned copy of an error, or nil if it needs none.
func replacementOf(err error, ancestors map[error]bool) error {
	members, isReadable := membersOf(err)
	isTracked := len(members) > 0 && reflect.ValueOf(err).Comparable()
	if !isReadable || (isTracked && ancestors[err]) {
		return errors.New(fmt.Sprint(err))
	}
	if isTracked {
		ancestors[err] = true
		defer delete(ancestors, err)
	}
	isChanged := false
	for i, member := range members {
		if replacement := replacementOf(member, ancestors); replacement != nil {
			members[i], isChanged = replacement, true
		}
	}
	if !isChanged {
		return nil
	}
	cause := members[0]
	if len(members) > 1 {
		cause = errors.Join(members...)
	}
	switch err := err.(type) {
	case *PermanentError:
		return &PermanentError{Err: cause}
	case *RetryableError:
		return &RetryableError{Err: cause, After: err.After}
	case *codedError:
		return &codedError{cause: cause, info: err.info, note: err.note}
	}
	return &prunedError{original: err, cause: cause}
}

// membersOf returns what an error wraps directly, and false if its methods panic.
func membersOf(err error) (members []error, isReadable bool) {
	defer func() { _ = recover() }()
	if value := reflect.ValueOf(err); value.Kind() == reflect.Pointer && value.IsNil() {
		_ = err.Error()
	}
	switch err := err.(type) {
	case interface{ Unwrap() error }:
		return []error{err.Unwrap()}, true
	case interface{ Unwrap() []error }:
		return slices.Clone(err.Unwrap()), true
	}
	return nil, true
}

// prunedError stands for a wrapper whose cause was replaced.
type prunedError struct{ original, cause error }

// Error returns the original's message, or the cause's if that panics.
func (e *prunedError) Error() (message string) {
	defer func() {
		if recover() != nil {
			message = e.cause.Error()
		}
	}()
	return e.original.Error()
}

// Unwrap returns the replaced cause.
func (e *prunedError) Unwrap() error { return e.cause }

// Is lets errors.Is find the original.
func (e *prunedError) Is(target error) bool {
	return reflect.ValueOf(e.original).Comparable() && e.original == target
}

// As lets errors.As find the original by its concrete type.
func (e *prunedError) As(target any) bool {
	into, original := reflect.ValueOf(target).Elem(), reflect.ValueOf(e.original)
	if into.Type() != original.Type() {
		return false
	}
	into.Set(original)
	return true
}
