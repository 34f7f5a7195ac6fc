package main

import (
	"context"

	"github.com/cronoq/cronoq/sdk-go"
)

// The waits of a script.

func waitOf(ctx context.Context, call scriptCall) cronoq.AnyWait {
	switch {
	case call.Op == "sleep":
		return cronoq.Sleep(ctx, call.Name, call.Seconds.duration())
	case call.Op == "receive" && call.Integer:
		return configured(cronoq.Receive[int](ctx, call.Signal), call)
	case call.Op == "receive":
		return configured(cronoq.Receive[any](ctx, call.Signal), call)
	}
	return configured(cronoq.Subtask[any](ctx, call.Task.spec()), call)
}

func configured[T any](made *cronoq.Wait[T], call scriptCall) cronoq.AnyWait {
	if call.Timeout != nil {
		made.Timeout(call.Timeout.duration())
	}
	if call.Name != "" {
		made.Named(call.Name)
	}
	return made
}

func waitsOf(ctx context.Context, calls []scriptCall) []cronoq.AnyWait {
	waits := make([]cronoq.AnyWait, len(calls))
	for index, each := range calls {
		waits[index] = waitOf(ctx, each)
	}
	return waits
}

func resultOf(pending cronoq.AnyWait) (any, error) {
	switch typed := pending.(type) {
	case *cronoq.Wait[any]:
		return typed.Get()
	case *cronoq.Wait[int]:
		return typed.Get()
	}
	return nil, cronoq.All(pending)
}

func awaitAll(ctx context.Context, calls []scriptCall) (any, error) {
	waits, results := waitsOf(ctx, calls), make([]any, len(calls))
	if err := cronoq.All(waits...); err != nil {
		return nil, err
	}
	for index, each := range waits {
		results[index], _ = resultOf(each)
	}
	return results, nil
}

func awaitSettled(ctx context.Context, calls []scriptCall) (any, error) {
	waits, results := waitsOf(ctx, calls), make([]object, len(calls))
	if err := cronoq.AllSettled(waits...); err != nil {
		return nil, err
	}
	for index, each := range waits {
		if result, err := resultOf(each); err != nil {
			results[index] = caught(err)
		} else {
			results[index] = object{"value": result}
		}
	}
	return results, nil
}

func awaitFirst(ctx context.Context, call scriptCall) (any, error) {
	winner, err := cronoq.First(ctx, call.Name, waitsOf(ctx, call.Calls)...)
	if err != nil {
		return nil, err
	}
	result, err := resultOf(winner)
	return object{"winner": winner.Name(), "value": result}, err
}
