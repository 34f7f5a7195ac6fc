package cronoq

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"runtime"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// What is particular to Go; the conformance scenarios cover the protocol.

func tryBody(t *testing.T, fake FakeAttempt, body func(context.Context) error) HandlerOutcome {
	t.Helper()
	handle := func(ctx context.Context, _ struct{}) (any, error) { return nil, body(ctx) }
	result, err := TryHandler(within(t), handle, nil, fake)
	if err != nil {
		t.Fatal(err)
	}
	return result
}

func TestWait_EndsOnlyTheHandlersGoroutine(t *testing.T) {
	var seen []any
	var deep func(context.Context, int) error
	deep = func(ctx context.Context, depth int) error {
		if depth > 0 {
			return deep(ctx, depth-1)
		}
		return All(Receive[int](ctx, "go"))
	}
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		defer func() { seen = append(seen, "deferred") }()
		other := make(chan error)
		go func() { other <- All(Sleep(ctx, "nap", time.Hour)) }()
		seen = append(seen, <-other)
		seen = append(seen, deep(ctx, 200))
		return nil
	})
	if !slices.Equal(seen, []any{ErrSuspended, "deferred"}) || fmt.Sprint(result.WaitingFor) != "[nap]" {
		t.Fatal(seen, result)
	}
}

func TestAll_LeavesEachWaitItsResult(t *testing.T) {
	fake := FakeAttempt{Waits: map[string]any{"a": &SubtaskFailedError{Message: "sunk"}, "b": 7}}
	got := 0
	result := tryBody(t, fake, func(ctx context.Context) error {
		a, b := Subtask[string](ctx, TaskSpec{Kind: "a"}), Receive[int](ctx, "b")
		err := All[AnyWait](a, b)
		got, _ = b.Get()
		return fmt.Errorf("wrapped: %w", err)
	})
	if got != 7 || !result.IsPermanent || !strings.Contains(result.Failure, "sunk") {
		t.Fatal(got, result)
	}
}

func TestStep_ReplaysWhatTryHandlerRecorded(t *testing.T) {
	runs := 0
	body := func(ctx context.Context) error {
		_, err := Step(ctx, "a", func(context.Context) (struct{}, error) { runs++; return struct{}{}, nil })
		return err
	}
	if !tryBody(t, FakeAttempt{Steps: tryBody(t, FakeAttempt{}, body).Steps}, body).Succeeded || runs != 1 {
		t.Fatal(runs)
	}
}

func TestStep_APanicFailsTheAttemptAndIsLoggedWithItsStack(t *testing.T) {
	logger := slog.New(LogHandler(slog.NewJSONHandler(io.Discard, nil))).With("a", 1).WithGroup("g")
	result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		logger.InfoContext(ctx, "before", "b", "x y")
		logger.DebugContext(ctx, "disabled")
		logger.Info("outside")
		_, _ = Step(ctx, "a", func(context.Context) (int, error) { panic("boom") })
		return nil
	})
	if result.Failure != "panic: boom" || result.IsPermanent || len(result.Lines) != 2 ||
		result.Lines[0] != `before a=1 g.b="x y"` || !strings.Contains(result.Lines[1], "journal_test.go") {
		t.Fatal(result)
	}
}

func TestFeedWriter_WaitsOnceForRoomThenDropsTheOldest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var firsts []uint64
		writer := &newSession(nil, 0).feeds
		writer.connected(func(sent *pb.WorkerMessage) {
			firsts = append(firsts, sent.GetFeeds().Blocks[0].First)
		}, true)
		run, began := newRunningAttempt(lease(1, "k", ""), 0, 0), time.Now()
		for range 20 {
			writer.add(feedKey{run, pb.Feed_FEED_LIVE}, &pb.FeedEntry{Content: make([]byte, chunkBytesMax)})
		}
		writer.hurry([]endedAttempt{{run, completed{}}})
		if waited := time.Since(began); waited != emitTimeout || !slices.Equal(firsts, []uint64{1, 17, 20}) {
			t.Fatal(waited, firsts)
		}
	})
}

// GetJournal gives each lease its number as the result of step "a", but sends only lease 2 along.
func (s *scriptedWorkers) GetJournal(asked *pb.GetJournalRequest, stream pb.Workers_GetJournalServer) error {
	entries := func(lease uint64) []*pb.JournalEntry {
		return []*pb.JournalEntry{{Name: "a", Kind: pb.EntryKind(EntryStep), Content: fmt.Append(nil, lease)}}
	}
	answer := &pb.Journal{Entries: entries(asked.Lease)}
	if slices.Contains(asked.OtherLeases, 2) {
		answer.Others = []*pb.LeaseJournal{{Lease: 2, Entries: entries(2)}}
	} else if asked.Lease != 3 {
		s.t.Errorf("lease %d was fetched alone", asked.Lease)
	}
	return stream.Send(answer)
}

func TestWorker_FetchesJournalsTogetherAndTheRestAlone(t *testing.T) {
	server := newScriptedServer(t)
	worker, _ := NewWorker(WorkerOptions{Endpoint: server.endpoint, Slots: 3})
	Handle(worker, "k", func(ctx context.Context, _ struct{}) (int, error) { return Step[int](ctx, "a", nil) })
	_ = worker.Start()
	defer worker.Stop(within(t))
	stream, _ := server.register(t, &pb.Registered{})
	stream.lease(each([]uint64{1, 2, 3}, func(id uint64) *pb.Lease {
		return &pb.Lease{Lease: id, Kind: "k", Journal: 1}
	})...)
	for count := 0; count < 3; {
		message := stream.nextReports()
		stream.receipt(message.Number)
		for _, report := range message.Reports {
			count++
			if done := report.GetComplete(); string(done.GetOutput()) != fmt.Sprint(done.GetLease()) {
				t.Error(report)
			}
		}
	}
}

func TestWait_AForgottenGetFailsTheTask(t *testing.T) {
	for steps, forget := range []func(context.Context){
		func(ctx context.Context) { Receive[int](ctx, "approval") },
		func(ctx context.Context) { Subtask[int](ctx, TaskSpec{}) },
	} {
		result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
			forget(ctx)
			_, _ = Step(ctx, "pay", func(context.Context) (int, error) { return 1, nil })
			return nil
		})
		if !result.IsPermanent || !strings.Contains(result.Failure, "never awaited") || len(result.Steps) != steps {
			t.Error(result)
		}
	}
}

// The server recognizes this wording, with the name unescaped (WP-54).
func TestReceive_NamesAnUndecodableSignal(t *testing.T) {
	const name = `it's "ok"`
	result := tryBody(t, FakeAttempt{Waits: map[string]any{name: "text"}}, func(ctx context.Context) error {
		_, err := Receive[int](ctx, name).Get()
		return fmt.Errorf("wrapped: %w", err)
	})
	if !result.IsPermanent || !strings.HasPrefix(result.Failure, `the signal for 'it's "ok"' is not decodable: `) {
		t.Error(result)
	}
}

func TestWorker_FreesTheVariablesOfASuspendedHandler(t *testing.T) {
	server, ctx := newScriptedServer(t), within(t)
	worker, _ := NewWorker(WorkerOptions{Endpoint: server.endpoint, Logger: quiet})
	freed := make(chan struct{})
	Handle(worker, "k", func(ctx context.Context, _ struct{}) (struct{}, error) {
		large := new([1 << 20]byte)
		runtime.AddCleanup(large, func(struct{}) { close(freed) }, struct{}{})
		return Sleep(context.WithValue(ctx, large, true), "nap", time.Hour).Get()
	})
	_ = worker.Start()
	defer worker.Stop(ctx)
	stream, _ := server.register(t, &pb.Registered{})
	stream.lease(lease(1, "k", ""))
	defer stream.receipt(stream.nextReports().Number)
	for {
		runtime.GC()
		select {
		case <-freed:
			return
		case <-ctx.Done():
			t.Fatal("the variable is still held")
		default:
		}
	}
}

type panickingValue struct{}

func (panickingValue) MarshalJSON() ([]byte, error) { panic("boom") }
func (*panickingValue) UnmarshalJSON([]byte) error  { panic("boom") }

// A result's methods run in the step's goroutine, where a panic would end the process.
func TestStep_APanicOfItsResultFailsTheAttempt(t *testing.T) {
	for _, steps := range []map[string]any{nil, {"a": 1}} {
		result := tryBody(t, FakeAttempt{Steps: steps}, func(ctx context.Context) error {
			done := make(chan struct{})
			go func() {
				defer close(done)
				_, _ = Step(ctx, "a", func(context.Context) (panickingValue, error) { return panickingValue{}, nil })
			}()
			<-done
			return nil
		})
		if result.Failure != "panic: boom" || result.IsPermanent {
			t.Error(result)
		}
	}
}

// A nil pointer is a non-nil error, whose methods panic. It counts as a panic of the function.
func TestStep_ANilPointerAsErrorUsesATry(t *testing.T) {
	var err error
	tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
		once := StepOptions{Retry: &RetryPolicy{MaxAttempts: 1}}
		_, err = StepWith(ctx, "a", once, func(context.Context) (int, error) { return 0, (*fs.PathError)(nil) })
		return nil
	})
	if failure, isFailed := err.(*StepFailedError); !isFailed || !strings.HasPrefix(failure.Message, "panic: ") {
		t.Error(err)
	}
}

func TestHandler_APanicWithANilPointerFailsTheAttempt(t *testing.T) {
	result := tryBody(t, FakeAttempt{}, func(context.Context) error { panic((*fs.PathError)(nil)) })
	if result.Failure != "panic: <nil>" || result.IsPermanent {
		t.Error(result)
	}
}

// Waits may run in the handler's other goroutines too.
func TestWait_APanicOfItsResultFailsTheAttempt(t *testing.T) {
	result := tryBody(t, FakeAttempt{Waits: map[string]any{"a": 1}}, func(ctx context.Context) error {
		done := make(chan struct{})
		go func() {
			defer close(done)
			_, _ = Receive[panickingValue](ctx, "a").Get()
		}()
		<-done
		return nil
	})
	if result.Failure != "panic: boom" || result.IsPermanent {
		t.Error(result)
	}
}

// A payload is encoded in its caller's goroutine, where a panic would end the process.
func TestJournal_APanicOfAPayloadFailsTheAttempt(t *testing.T) {
	spec := TaskSpec{Kind: "a", Payload: panickingValue{}}
	for name, call := range map[string]func(context.Context) error{
		"subtask":      func(ctx context.Context) error { return All(Subtask[int](ctx, spec)) },
		"restart":      func(ctx context.Context) error { return Restart(ctx, spec.Payload) },
		"compensation": func(ctx context.Context) error { return Compensate(ctx, "a", spec) },
	} {
		var err error
		result := tryBody(t, FakeAttempt{}, func(ctx context.Context) error {
			done := make(chan error)
			go func() { done <- call(ctx) }()
			err = <-done
			return nil
		})
		if err == nil || result.Failure != "panic: boom" || result.IsPermanent {
			t.Error(name, err, result)
		}
	}
}

func TestStep_DelayDoesNotReplaceTheBackoffOfAnother(t *testing.T) {
	for _, each := range []struct {
		errs []error
		want bool
	}{
		{[]error{RetryAfter(5, "429"), io.EOF}, true},
		{[]error{io.EOF, RetryAfter(5, "429")}, true},
		{[]error{RetryAfter(5, "429"), RetryAfter(5, "429")}, false},
	} {
		attempt := &Attempt{run: newRunningAttempt(&pb.Lease{}, 0, leaseTTLDefault), host: &fakeHost{}}
		for _, err := range each.errs {
			_ = (&openStep{journal: attempt.journal(), name: "call"}).fail(err)
		}
		fail := writeReport(1, attempt.journal().close(completed{})).GetFail()
		if fail.RetryAfterS == nil || fail.GetKeepsBackoff() != each.want {
			t.Error(each.errs, fail)
		}
	}
}
