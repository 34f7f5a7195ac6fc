package cronoq

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"testing"
)

func TestRunForeverSurvivesAClosedLogPipe(t *testing.T) {
	const variable = "CLOSED_PIPE_ENDPOINT"
	if endpoint := os.Getenv(variable); endpoint != "" {
		var worker *Worker
		worker, _ = NewWorker(WorkerOptions{Endpoint: endpoint, OnConnect: func(string) {
			fmt.Fprintln(os.Stderr, "connected")
			go worker.Stop(context.Background())
		}})
		Handle(worker, "idle", func(context.Context, int) (int, error) { return 0, nil })
		if err := worker.RunForever(); err != nil {
			t.Fatal(err)
		}
		return
	}
	reader, writer, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	reader.Close()
	defer writer.Close()
	command := exec.CommandContext(within(t), os.Args[0], "-test.run=^"+t.Name()+"$")
	command.Env, command.Stderr = append(os.Environ(), variable+"="+startServer(t)), writer
	if output, err := command.Output(); err != nil {
		t.Fatalf("%v: %s", err, output)
	}
}
