package cronoq

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

func TestWithCode_EncodesDetailsOrDropsThem(t *testing.T) {
	for _, each := range []struct {
		details       any
		encoded, note string
	}{
		{nil, "", ""},
		{[]byte{0xff}, `"/w=="`, ""},
		{struct{ Items []int }{}, `{"Items":[]}`, ""},
		{strings.Repeat("x", 4095), "", "4097 bytes"},
		{json.RawMessage(`"\ud83d\uDE00 \\ud800"`), `"\ud83d\uDE00 \\ud800"`, ""},
		{json.RawMessage(`"\uD800"`), "", "lone surrogate"},
		{json.RawMessage(`{"\ud83d\ude00\ude00":1}`), "", "lone surrogate"},
		{make(chan int), "", "cannot be encoded"},
	} {
		err := fmt.Errorf("paying: %w", WithCode(Permanent("no"), strings.Repeat("é", 300), each.details))
		how := outcomeOf(err).(failed)
		if !how.isPermanent || how.info.Code != strings.Repeat("é", 256) || string(how.info.Details) != each.encoded ||
			!strings.Contains(how.message, each.note) || (each.note == "") != (how.message == "paying: no") {
			t.Errorf("details %T gave %+v", each.details, how)
		}
	}
}

// TestWithCode_OnACancelIsReported also shows that another error's code leaves the reason alone.
func TestWithCode_OnACancelIsReported(t *testing.T) {
	for err, isReported := range map[error]bool{
		WithCode(Cancel("no"), "gone", nil):                               true,
		fmt.Errorf("paying: %w", WithCode(Cancel("no"), "", 1)):           true,
		WithCode(Cancel("no"), "", nil):                                   false,
		errors.Join(Cancel("no"), WithCode(errors.New("x"), "gone", nil)): false,
	} {
		if reason := outcomeOf(err).(cancelled).reason; (reason != "no") != isReported {
			t.Errorf("%q gave the reason %q", err, reason)
		}
	}
}

// TestTryHandler_CarriesCodes also shows that the errors keep their types and fields.
func TestTryHandler_CarriesCodes(t *testing.T) {
	var codes []string
	handler := func(ctx context.Context, _ struct{}) (int, error) {
		parent, _ := AttemptFrom(ctx).ParentResult(ctx, 7)
		_, err := Step(ctx, "card", func(context.Context) (int, error) {
			return 0, WithCode(Permanent("no"), "step", nil)
		})
		codes = append(codes, FailureOf(parent.Decode(nil)).Code, FailureOf(err.(*StepFailedError)).Code)
		return Subtask[int](ctx, TaskSpec{Kind: "ship"}).Get()
	}
	fake := FakeAttempt{
		Outputs: map[uint64]any{7: FailureInfo{Code: "parent"}},
		Waits:   map[string]any{"ship": WithCode(&SubtaskFailedError{9, Failed, "no", 0}, "subtask", 3)},
	}
	for range 2 {
		ended, err := TryHandler(t.Context(), handler, nil, fake)
		var details int
		if err != nil || ended.FailureInfo.Decode(&details) != nil || details != 3 {
			t.Fatalf("the attempt gave %+v, %v", ended, err)
		}
		codes, fake.Steps = append(codes, ended.FailureInfo.Code), ended.Steps
	}
	if got := strings.Join(codes, " "); got != "parent step subtask parent step subtask" {
		t.Errorf("the codes are %q", got)
	}
}

// TestSession_WarnsOnceThatCodesAreLost uses a logger that asks whether the worker is ready.
func TestSession_WarnsOnceThatCodesAreLost(t *testing.T) {
	for version, warnings := range map[uint32]int{7: 1, 8: 0} {
		var logged bytes.Buffer
		synctest.Test(t, func(*testing.T) {
			made, _ := openSession(&pb.Registered{ProtocolVersion: version})
			made.codesLogger = slog.New(slog.NewTextHandler(&logged, &slog.HandlerOptions{
				ReplaceAttr: func([]string, slog.Attr) slog.Attr { return slog.Bool("ready", made.isReady()) },
			}))
			made.mu.Lock()
			for lease := range uint64(2) {
				report := writeReport(lease, failed{info: FailureInfo{Code: "declined"}})
				made.putReports(&sentReports{rows: []sentReport{{report: report}}})
			}
			made.mu.Unlock()
			synctest.Wait()
		})
		if got := strings.Count(logged.String(), "\n"); got != warnings {
			t.Errorf("version %d gave %d warnings", version, got)
		}
	}
}

// TestFailureOf_PrefersTheErrorThatEndsTheTask joins each pair in both orders.
func TestFailureOf_PrefersTheErrorThatEndsTheTask(t *testing.T) {
	snooze := WithCode(Snooze(0, "later"), "snooze", nil)
	retryable := WithCode(errors.New("down"), "retryable", nil)
	permanent := WithCode(Permanent("no"), "permanent", nil)
	for _, each := range []struct {
		one, other error
		code       string
	}{
		{retryable, permanent, "permanent"},
		{snooze, errors.Join(retryable, permanent), "permanent"},
		{errors.Join(retryable, Permanent("no code")), permanent, "permanent"},
		{retryable, Permanent("no: %w", WithCode(errors.New("gone"), "inner", nil)), "inner"},
		{snooze, retryable, "retryable"},
		{snooze, Permanent("no code"), ""},
		{retryable, Permanent("no code"), ""},
		{&StepFailedError{}, permanent, "permanent"},
	} {
		for _, joined := range []error{errors.Join(each.one, each.other), errors.Join(each.other, each.one)} {
			if code := outcomeOf(fmt.Errorf("paying: %w", joined)).(failed).info.Code; code != each.code {
				t.Errorf("%q has the code %q, want %q", joined, code, each.code)
			}
			if code := FailureOf(WithCode(joined, "outer", nil)).Code; code != "outer" {
				t.Errorf("%q hides its wrapper's code with %q", joined, code)
			}
		}
	}
}

type circularError struct{}

func (circularError) Error() string   { return "circular" }
func (e circularError) Unwrap() error { return e }

// The functions of package errors panic or never return when they reach these causes.
func TestPermanent_SurvivesABrokenCause(t *testing.T) {
	for _, cause := range []error{(*fs.PathError)(nil), (*json.SyntaxError)(nil), circularError{}} {
		for _, err := range []error{
			WithCode(Permanent("declined: %w", cause), "card", nil),
			errors.Join(cause, WithCode(Permanent("declined"), "card", nil)),
		} {
			var ofStep error
			result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
				ofStep = stepError(ctx, "a", func(context.Context) (int, error) { return 0, err })
				return err
			})
			if !result.IsPermanent || !strings.Contains(result.Failure, "declined") || FailureOf(ofStep).Code != "card" {
				t.Fatalf("%T gave %+v", cause, result)
			}
		}
	}
}
