package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"

	"github.com/cronoq/cronoq/sdk-go"
)

// The script behaviour: steps, waits, log lines and live output.

type scriptCall struct {
	Op, Name, Signal, Text, Level string
	Describe, Catch, Captured     bool
	Repeat, Count                 int
	Does                          *behaviour
	Seconds                       seconds
	Timeout                       *seconds
	Task                          task
	Calls                         []scriptCall
	Value                         json.RawMessage
	ValueBytes                    *int `json:"value_bytes"`
}

var levels = map[string]slog.Level{
	"debug": slog.LevelDebug, "info": slog.LevelInfo, "warning": slog.LevelWarn, "error": slog.LevelError,
}

// capturing is made on first use, since from then on every failed attempt has a log.
var capturing = sync.OnceValue(func() *slog.Logger {
	all := &slog.HandlerOptions{Level: slog.LevelDebug}
	return slog.New(cronoq.LogHandler(slog.NewTextHandler(io.Discard, all)))
})

type script struct {
	*participant
	attempt *cronoq.Attempt
	payload any
	entered func() // Called when a step's function begins.
}

func (s script) run(ctx context.Context, calls, cleanup []scriptCall) (output any, err error) {
	if cleanup != nil {
		defer func() {
			_, _ = s.run(ctx, cleanup, nil)
			output, err = "swallowed", nil
		}()
	}
	results := make([]any, len(calls))
	for index, each := range calls {
		if results[index], err = s.catching(ctx, each); err != nil {
			return nil, err
		}
	}
	return results, nil
}

func (s script) catching(ctx context.Context, call scriptCall) (any, error) {
	result, err := s.call(ctx, call)
	if err == nil || !call.Catch || errors.Is(err, cronoq.ErrSuspended) {
		return result, err
	}
	caught := object{"error": "other", "message": err.Error()}
	var subtask *cronoq.SubtaskFailedError
	switch {
	case errors.As(err, new(*cronoq.StepFailedError)):
		caught["error"] = "step_failed"
	case errors.Is(err, cronoq.ErrReceiveTimeout):
		caught["error"] = "receive_timeout"
	case errors.As(err, &subtask):
		caught["error"], caught["status"] = "subtask_failed", subtask.Status.String()
	case errors.Is(err, cronoq.ErrUnsupported):
		caught["error"] = "unsupported"
	}
	return caught, nil
}

func (s script) call(ctx context.Context, call scriptCall) (result any, err error) {
	does := behaviour{Then: call.Does}.next()
	switch call.Op {
	case "step":
		result, err = cronoq.Step(ctx, call.Name, func(ctx context.Context) (any, error) {
			s.emit("step_ran", object{
				"task_id": toldID(s.attempt.TaskID()), "attempt": s.attempt.Number(), "name": call.Name,
			})
			s.entered()
			return s.act(ctx, does, s.attempt, s.payload)
		})
		if call.Describe {
			result = fmt.Sprintf("%#v", result)
		}
	case "do":
		return s.act(ctx, does, s.attempt, s.payload)
	case "all":
		return awaitAll(ctx, call.Calls)
	case "together":
		return s.together(ctx, call.Calls)
	case "log":
		text := strings.Repeat(call.Text, max(call.Repeat, 1))
		for range max(call.Count, 1) {
			if call.Captured {
				capturing().Log(ctx, levels[call.Level], text)
			} else {
				s.attempt.LogAt(levels[call.Level], text)
			}
		}
	case "emit":
		for range max(call.Count, 1) {
			err = cmp.Or(err, s.attempt.Emit(value{call.Value, nil, call.ValueBytes}.get()))
		}
	default:
		return resultOf(waitOf(ctx, call))
	}
	return result, err
}

func (s script) together(ctx context.Context, calls []scriptCall) (any, error) {
	results, errs := make([]any, len(calls)), make([]error, len(calls))
	var all sync.WaitGroup
	for index, each := range calls {
		branch, entered := s, make(chan struct{})
		branch.entered = sync.OnceFunc(func() { close(entered) })
		all.Go(func() {
			defer branch.entered()
			results[index], errs[index] = branch.catching(ctx, each)
		})
		<-entered
	}
	all.Wait()
	return results, cmp.Or(errs...)
}

func waitOf(ctx context.Context, call scriptCall) cronoq.AnyWait {
	var made *cronoq.Wait[any]
	switch call.Op {
	case "sleep":
		return cronoq.Sleep(ctx, call.Name, call.Seconds.duration())
	case "receive":
		made = cronoq.Receive[any](ctx, call.Signal)
	default:
		made = cronoq.Subtask[any](ctx, call.Task.spec())
	}
	if call.Timeout != nil {
		made.Timeout(call.Timeout.duration())
	}
	if call.Name != "" {
		made.Named(call.Name)
	}
	return made
}

func resultOf(pending cronoq.AnyWait) (any, error) {
	if typed, hasValue := pending.(*cronoq.Wait[any]); hasValue {
		return typed.Get()
	}
	return nil, cronoq.All(pending)
}

func awaitAll(ctx context.Context, calls []scriptCall) (any, error) {
	waits, results := make([]cronoq.AnyWait, len(calls)), make([]any, len(calls))
	for index, each := range calls {
		waits[index] = waitOf(ctx, each)
	}
	if err := cronoq.All(waits...); err != nil {
		return nil, err
	}
	for index, each := range waits {
		results[index], _ = resultOf(each)
	}
	return results, nil
}
