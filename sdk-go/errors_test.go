package cronoq

import (
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func TestCallError_AResetStreamIsUnavailable(t *testing.T) {
	for text, want := range map[string]error{
		"stream terminated by RST_STREAM with error code: INTERNAL_ERROR": ErrUnavailable,
		"server closed the stream without sending trailers":               ErrUnavailable,
		"unexpected EOF": ErrUnavailable,
		"failed to unmarshal the received message": ErrInternal,
	} {
		if got := callError(status.Error(codes.Internal, text)); !errors.Is(got, want) || got.NotExecuted {
			t.Errorf("%s: got %#v, want %v with an unknown outcome", text, got, want)
		}
	}
}
