package cronoq

import (
	"context"
	"testing"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// trailerTransform appends to its input, as hash.Hash.Sum does.
type trailerTransform struct{}

func (trailerTransform) Name() string { return "trailer" }

func (trailerTransform) Wrap(payload []byte) ([]byte, bool, error) {
	return append(payload, '!'), true, nil
}

func (trailerTransform) Unwrap(payload []byte) ([]byte, error) { return payload[:len(payload)-1], nil }

// A payload may be one part of a buffer, whose next part is the next payload.
func TestTransformingCodec_WrapsWithoutTouchingTheRestOfABuffer(t *testing.T) {
	codec, file := TransformingCodec{JSONCodec{}, []Transform{trailerTransform{}}}, []byte("abcd")
	if sent, _, err := codec.Encode(file[:2]); err != nil || string(sent) != "ab!" || string(file) != "abcd" {
		t.Errorf("sent %q and left %q: %v", sent, file, err)
	}
}

// The wrapped bytes may be decoded again.
func TestTransformingCodec_AppendingToADecodedValueKeepsTheTrailer(t *testing.T) {
	codec, wrapped := TransformingCodec{JSONCodec{}, []Transform{trailerTransform{}}}, []byte("ab!")
	var value []byte
	err := codec.Decode(wrapped, bytesType+transformMark+"trailer", &value)
	if value = append(value, 'c'); err != nil || string(wrapped) != "ab!" {
		t.Errorf("got %q and left %q: %v", value, wrapped, err)
	}
}

// json.Unmarshal into a RawMessage, for one, overwrites its bytes.
func TestSharedWaits_GiveEachWaiterItsOwnFailureDetails(t *testing.T) {
	first, second := &waiter{done: make(chan struct{})}, &waiter{done: make(chan struct{})}
	waits := sharedWaits{waiting: map[uint64][]*waiter{1: {first, second}}}
	waits.settle(1, readResult(&pb.TaskResult{Failure: &pb.FailureInfo{Details: []byte("12")}}), nil)
	clear(first.result.Failure.Details)
	if got := second.result.Failure.Details; string(got) != "12" {
		t.Errorf("got %q", got)
	}
}

// A server sends the original bytes to every attempt.
func TestTryHandler_ReplaysBytesThatTheHandlerChanged(t *testing.T) {
	handler := func(ctx context.Context, payload []byte) (string, error) {
		var output []byte
		if err := AttemptFrom(ctx).Output(ctx, 1, &output); err != nil {
			return "", err
		}
		result, err := Step(ctx, "read", func(context.Context) ([]byte, error) { return []byte("c"), nil })
		seen := string(payload) + string(output) + string(result)
		clear(payload)
		clear(output)
		clear(result)
		return seen, err
	}
	payload, fake := []byte("a"), FakeAttempt{Outputs: map[uint64]any{1: []byte("b")}}
	for range 3 {
		outcome, err := TryHandler(t.Context(), handler, payload, fake)
		if err != nil || string(outcome.Output) != `"abc"` {
			t.Errorf("got %s, %v", outcome.Output, err)
		}
		fake.Steps = outcome.Steps
	}
}

// An event belongs to its reader, who may reuse the buffer.
func TestWatch_KeepsItsPositionWhenTheReaderChangesACursor(t *testing.T) {
	reader := watchReader{request: &pb.WatchRequest{}, yield: func(event StatusEvent, _ error) bool {
		clear(event.Cursor)
		return true
	}}
	reader.emit(&pb.StatusEvent{Cursor: []byte("a")}, &delays{})
	if got := reader.request.GetAfterCursor(); string(got) != "a" {
		t.Errorf("resumes after %q", got)
	}
}
