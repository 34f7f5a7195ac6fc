package cronoq

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
)

// Pins the texts in isCutOff to what gRPC says, beside the permanent failures that share their code.
func TestCallError_OnlyACutAnswerIsUnavailable(t *testing.T) {
	for name, answer := range map[string]struct {
		status  int
		body    string
		isReset bool
		want    error
	}{
		"reset at once":       {0, "", true, ErrUnavailable},
		"reset after headers": {200, "", true, ErrUnavailable},
		"no trailers":         {200, "", false, ErrUnavailable},
		"half a message":      {200, "\x00\x00\x00\x00\x09part", false, ErrUnavailable},
		"bad gateway":         {502, "<html>", false, ErrUnavailable},
		"origin is down":      {521, "<html>", false, ErrUnavailable},
		"request timeout":     {408, "", false, ErrUnavailable},
		"bad request":         {400, "<html>", false, ErrInternal},
		"page quotes a reset": {400, "RST_STREAM", false, ErrInternal},
		"invalid message":     {200, "\x00\x00\x00\x00\x01\xff", false, ErrInternal},
		"invalid framing":     {200, "\x07\x00\x00\x00\x00", false, ErrInternal},
	} {
		t.Run(name, func(t *testing.T) {
			proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_, _ = io.Copy(io.Discard, r.Body)
				if answer.status == http.StatusOK {
					w.Header().Set("Content-Type", "application/grpc")
				}
				if answer.status != 0 {
					w.WriteHeader(answer.status)
					_, _ = io.WriteString(w, answer.body)
					_ = http.NewResponseController(w).Flush()
				}
				if answer.isReset {
					panic(http.ErrAbortHandler)
				}
			}))
			proxy.Config.Protocols = new(http.Protocols)
			proxy.Config.Protocols.SetUnencryptedHTTP2(true)
			proxy.Start()
			defer proxy.Close()
			conn, err := grpc.NewClient(
				proxy.Listener.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
			)
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			err = conn.Invoke(t.Context(), "/any/Call", &emptypb.Empty{}, &emptypb.Empty{})
			if got := callError(err); !errors.Is(got, answer.want) || got.NotExecuted {
				t.Errorf("got %v, want %v with an unknown outcome", err, answer.want)
			}
		})
	}
}
