package cronoq

import (
	"log/slog"
	"strings"
	"testing"
)

func TestWorker_LogsToADefaultThatIsSetLater(t *testing.T) {
	worker, err := NewWorker(WorkerOptions{})
	if err != nil {
		t.Fatal(err)
	}
	var lines strings.Builder
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&lines, nil)))
	worker.options.Logger.Error("failed")
	if !strings.Contains(lines.String(), "level=ERROR msg=failed") {
		t.Errorf("got %q", lines.String())
	}
}
