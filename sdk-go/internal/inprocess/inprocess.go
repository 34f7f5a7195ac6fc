// Package inprocess lets cronoqtest run attempts with the worker's own code, which package cronoq does
// not export.
package inprocess

import (
	"context"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Function is a step's function, or a handler with its input.
type Function = func(context.Context) (any, error)

// Attempt is one attempt and the part of a server that it needs. The callbacks may run concurrently.
type Attempt struct {
	// Task is a cronoq.FakeAttempt.
	Task any
	// Prepare adds the attempt's number, payload and journal to its lease.
	Prepare func(*pb.Lease)
	// Handler decodes the payload.
	Handler func(decode func(into any) error) (Function, error)
	// SuspendsAfterRecord ends the attempt after each recorded step.
	SuspendsAfterRecord bool
	// Step returns the function to run for a step.
	Step func(name string, given Function) Function
	// Record takes a record, which is durable once it returns.
	Record func(*pb.StepRecord)
	// Progress takes a *cronoq.Progress, and whether the handler was replaying.
	Progress func(progress any, isReplaying bool)
	// Feed takes a log line or a chunk.
	Feed func(pb.Feed, *pb.FeedEntry)
}

// The functions that package cronoq provides.
var (
	// Run returns an attempt's report, and the names of the journal's entries that it did not reach.
	Run func(context.Context, Attempt) (report *pb.Report, unreached []string)
	// ReadDuration converts seconds of the wire.
	ReadDuration func(seconds float64) time.Duration
	// ReadSpec returns a cronoq.TaskSpec.
	ReadSpec func(*pb.TaskSpec) any
)
