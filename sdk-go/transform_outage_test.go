package cronoq

import (
	"context"
	"errors"
	"testing"
)

// sealing cannot unwrap the value "sealed", and cannot wrap "new".
type sealing struct{ err error }

func (sealing) Name() string { return "vault" }

func (s sealing) Wrap(payload []byte) ([]byte, bool, error) {
	if string(payload) == `"new"` {
		return nil, false, s.err
	}
	return payload, true, nil
}

func (s sealing) Unwrap(payload []byte) ([]byte, error) {
	if string(payload) == `"sealed"` {
		return nil, s.err
	}
	return payload, nil
}

func TestTransform_RetryableFailsOnlyTheAttempt(t *testing.T) {
	handler := func(ctx context.Context, result string) (string, error) {
		switch result {
		case "subtask":
			return Subtask[string](ctx, TaskSpec{Kind: "sub", Payload: "new"}).Get()
		case "compensation":
			return "", Compensate(ctx, "undo", TaskSpec{Kind: "sub", Payload: "new"})
		case "restart":
			return "", Restart(ctx, "new")
		}
		if _, err := Step(ctx, "read", func(context.Context) (string, error) { return result + "ed", nil }); err != nil {
			return "", err
		}
		return Receive[string](ctx, "answer").Get()
	}
	for _, err := range []error{Retryable("vault is down"), errors.New("no such key")} {
		_, isOutage := err.(*RetryableError)
		for name, test := range map[string]struct {
			payload     string
			fake        FakeAttempt
			isPermanent bool
		}{
			"payload":       {"sealed", FakeAttempt{}, !isOutage},
			"recorded step": {"", FakeAttempt{Steps: map[string]any{"read": "sealed"}}, !isOutage},
			"signal":        {"", FakeAttempt{Waits: map[string]any{"answer": "sealed"}}, !isOutage},
			"subtask":       {"subtask", FakeAttempt{}, !isOutage},
			"compensation":  {"compensation", FakeAttempt{}, !isOutage},
			"restart":       {"restart", FakeAttempt{}, !isOutage},
			"new step":      {"seal", FakeAttempt{}, true}, // A retry would repeat its effect.
		} {
			test.fake.Codec = TransformingCodec{JSONCodec{}, []Transform{sealing{err}}}
			got, failure := TryHandler(t.Context(), handler, test.payload, test.fake)
			if failure != nil || got.Failure == "" || got.IsPermanent != test.isPermanent {
				t.Errorf("%s, %v: got %+v, %v", name, err, got, failure)
			}
		}
	}
}
