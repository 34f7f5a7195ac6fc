package cronoqtest_test

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/cronoq/cronoq/sdk-go"
	"github.com/cronoq/cronoq/sdk-go/cronoqtest"
)

// taskVector is one task of conformance/vectors/tasks.json.
type taskVector struct {
	Name          string
	Calls         []vectorCall
	MaxAttempts   int `json:"max_attempts"`
	Faults        []string
	Signals       map[string][]any
	Subtasks      map[string]any
	SubtaskErrors map[string]string `json:"subtask_errors"`
	Expect        struct {
		vectorEnd
		ElapsedS *float64 `json:"elapsed_s"`
	}
}

// subtasks returns the output or error of each kind of subtask.
func (v taskVector) subtasks() map[string]any {
	scripted := map[string]any{}
	for kind, output := range v.Subtasks {
		if scripted[kind] = output; output == nil {
			scripted[kind] = cronoq.Permanent("failed")
		}
	}
	named := map[string]error{"retryable": errors.New("a fault"), "cancel": cronoq.Cancel("cancelled")}
	for kind, name := range v.SubtaskErrors {
		scripted[kind] = named[name]
	}
	return scripted
}

type vectorEnd struct {
	Status                               string
	Output, Ran, Subtasks, Compensations []string
}

type vectorCall struct {
	Op, Name, Signal, Kind, Key string
	Permanent, Catch, Reject    bool
	Tries                       int
	Seconds                     *time.Duration // In seconds.
	Calls                       []vectorCall
}

// vectorProgram is the handler of one vector, with what it has done in all attempts.
type vectorProgram struct {
	calls       []vectorCall
	faults, ran []string
	began       time.Time
}

func (p *vectorProgram) handle(ctx context.Context, hasRestarted bool) ([]string, error) {
	results := []string{}
	for _, call := range p.calls {
		result, err := p.call(ctx, call, hasRestarted)
		var subtask *cronoq.SubtaskFailedError
		switch {
		case call.Catch && errors.As(err, new(*cronoq.StepFailedError)):
			result = "step failed"
		case call.Catch && errors.Is(err, cronoq.ErrReceiveTimeout):
			result = "timed out"
		case call.Catch && errors.As(err, &subtask):
			result = "subtask " + subtask.Status.String()
		case err != nil:
			return nil, err
		}
		results = append(results, result)
	}
	return results, nil
}

func (p *vectorProgram) call(ctx context.Context, call vectorCall, hasRestarted bool) (string, error) {
	var waits []cronoq.AnyWait
	for _, each := range call.Calls {
		waits = append(waits, each.wait(ctx, p.began))
	}
	switch call.Op {
	case "step":
		return p.step(ctx, call)
	case "check":
		return call.Name, p.check(ctx, call)
	case "number":
		return fmt.Sprint(cronoq.AttemptFrom(ctx).Number()), nil
	case "fail":
		return "", cronoq.Permanent("failed")
	case "cancel":
		return "", cronoq.Cancel("cancelled")
	case "compensate":
		return "", cronoq.Compensate(ctx, call.Name, cronoq.TaskSpec{Kind: "compensation", Key: call.Key})
	case "restart":
		if hasRestarted {
			return "", nil
		}
		return "", cronoq.Restart(ctx, true)
	case "rows":
		return fmt.Sprint(math.Round(cronoq.AttemptFrom(ctx).JournalFill() * 10_000)), nil
	case "all":
		if err := cronoq.All(waits...); err != nil {
			return "", err
		}
		values := make([]string, len(waits))
		for index, each := range waits {
			values[index], _ = textOfWait(each)
		}
		return strings.Join(values, ","), nil
	case "first":
		winner, err := cronoq.First(ctx, call.Name, waits...)
		if err != nil {
			return "", err
		}
		value, err := textOfWait(winner)
		return winner.Name() + "=" + value, err
	}
	return textOfWait(call.wait(ctx, p.began))
}

func (p *vectorProgram) check(ctx context.Context, call vectorCall) error {
	if len(p.faults) == 0 || p.faults[0] != call.Name {
		return nil
	}
	if call.Reject {
		p.faults, p.ran = p.faults[1:], append(p.ran, call.Name+" rejected")
		return cronoq.Reject("a fault")
	}
	line := call.Name + " failed"
	if cronoq.AttemptFrom(ctx).IsLast(ctx) {
		line += " last"
	}
	p.faults, p.ran = p.faults[1:], append(p.ran, line)
	return errors.New("a fault")
}

func (p *vectorProgram) step(ctx context.Context, call vectorCall) (string, error) {
	var options cronoq.StepOptions
	if call.Tries > 0 {
		options.Retry = &cronoq.RetryPolicy{MaxAttempts: call.Tries}
	}
	return cronoq.StepWith(ctx, call.Name, options, func(ctx context.Context) (string, error) {
		if err := p.check(ctx, call); err != nil {
			return "", err
		}
		if p.ran = append(p.ran, call.Name); call.Permanent {
			return "", cronoq.Permanent("failed")
		}
		return call.Name, nil
	})
}

func (c vectorCall) wait(ctx context.Context, began time.Time) cronoq.AnyWait {
	switch c.Op {
	case "sleep":
		return cronoq.Sleep(ctx, c.Name, *c.Seconds*time.Second)
	case "sleep_until":
		return cronoq.SleepUntil(ctx, c.Name, began.Add(*c.Seconds*time.Second))
	case "receive":
		wait := cronoq.Receive[string](ctx, c.Signal).Named(c.Name)
		if c.Seconds != nil {
			wait.Timeout(*c.Seconds * time.Second)
		}
		return wait
	}
	return cronoq.Subtask[string](ctx, cronoq.TaskSpec{Kind: cmp.Or(c.Kind, c.Name), Key: c.Key}).Named(c.Name)
}

func textOfWait(wait cronoq.AnyWait) (string, error) {
	if typed, hasText := wait.(*cronoq.Wait[string]); hasText {
		return typed.Get()
	}
	return "", cronoq.All(wait)
}

func subtaskNames(subtasks []cronoqtest.Subtask) (names []string) {
	for _, each := range subtasks {
		names = append(names, each.Name)
	}
	return names
}

func TestRunTask_PassesTheSharedVectors(t *testing.T) {
	raw, err := os.ReadFile("../../conformance/vectors/tasks.json")
	if err != nil {
		t.Fatal(err)
	}
	var file struct{ Vectors []taskVector }
	if err := json.Unmarshal(raw, &file); err != nil || len(file.Vectors) < 50 {
		t.Fatalf("read %d vectors: %v", len(file.Vectors), err)
	}
	for _, vector := range file.Vectors {
		t.Run(vector.Name, func(t *testing.T) {
			program := &vectorProgram{began: time.Now(), calls: vector.Calls, faults: vector.Faults}
			script := cronoqtest.Script{MaxAttempts: vector.MaxAttempts, Signals: vector.Signals, Subtasks: vector.subtasks()}
			run, err := cronoqtest.RunTask(t.Context(), program.handle, false, script)
			if (err != nil) != (run.Status == cronoq.Blocked) {
				t.Errorf("the run is %s with the error %v", run.Status, err)
			}
			got := vectorEnd{
				run.Status.String(), run.Output, program.ran, subtaskNames(run.Subtasks), subtaskNames(run.Compensations),
			}
			if !reflect.DeepEqual(got, vector.Expect.vectorEnd) {
				t.Errorf("got %q (%s), want %q", got, run.Message, vector.Expect.vectorEnd)
			}
			if want := vector.Expect.ElapsedS; want != nil && run.Elapsed.Seconds() != *want {
				t.Errorf("it took %s, want %g s", run.Elapsed, *want)
			}
		})
	}
}
