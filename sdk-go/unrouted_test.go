package cronoq

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
)

// unroutedProxy gives two 404s, with and without a page, and then refuses calls with a gRPC status.
// It returns its endpoint and a function that lists the calls.
func unroutedProxy(t *testing.T, code string) (string, func() []string) {
	t.Helper()
	var mu sync.Mutex
	var calls []string
	proxy := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		switch calls = append(calls, path.Base(r.URL.Path)); len(calls) {
		case 1:
			http.NotFound(w, r)
		case 2:
			w.WriteHeader(http.StatusNotFound)
		default:
			w.Header().Set("Content-Type", "application/grpc")
			w.Header().Set("Grpc-Status", code)
		}
	}))
	proxy.Config.Protocols = new(http.Protocols)
	proxy.Config.Protocols.SetUnencryptedHTTP2(true)
	proxy.Start()
	t.Cleanup(proxy.Close)
	return proxy.Listener.Addr().String(), func() []string {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(calls)
	}
}

// Pins the text in explainUnrouted to what gRPC says.
func TestClient_RepeatsACallAfterA404OfAProxy(t *testing.T) {
	endpoint, calls := unroutedProxy(t, "7")
	client, err := NewClient(ClientOptions{Endpoint: endpoint, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	// Tasks without keys are sent again only if nothing was executed, and as rows to an old server.
	outcomes := client.SubmitMany(t.Context(), []TaskSpec{{Kind: "a"}, {Kind: "a"}})
	if !errors.Is(outcomes[0].Err, ErrPermissionDenied) ||
		!slices.Equal(calls(), slices.Repeat([]string{"SubmitTasks"}, 3)) {
		t.Errorf("got %v after %v", outcomes[0].Err, calls())
	}
}

func TestWorker_OutlastsA404OfAProxyButNotUnimplemented(t *testing.T) {
	endpoint, calls := unroutedProxy(t, "12")
	worker, err := NewWorker(WorkerOptions{Endpoint: endpoint, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	Handle(worker, "a", func(context.Context, struct{}) (int, error) { return 1, nil })
	if err := worker.Run(t.Context()); err == nil || !strings.Contains(err.Error(), "too old") || len(calls()) != 3 {
		t.Errorf("got %v after %v", err, calls())
	}
}
