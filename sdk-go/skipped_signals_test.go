package cronoq

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

type loggingHost struct {
	*fakeHost
	log *slog.Logger
}

func (h loggingHost) logger() *slog.Logger { return h.log }

func TestReplay_WarnsOfSignalsThatItSkips(t *testing.T) {
	receive := func(name, first string, state pb.EntryState) *pb.JournalEntry {
		return &pb.JournalEntry{
			Name: name, First: first, Signal: "pay", Kind: pb.EntryKind_ENTRY_KIND_RECEIVE, State: state,
		}
	}
	const done = pb.EntryState_ENTRY_STATE_DONE
	a, b, c := receive("a", "", done), receive("b", "", done), receive("c", "", done)
	won, lost := receive("a", "race", done), receive("a", "race", pb.EntryState_ENTRY_STATE_LOST)
	late := receive("b", "", pb.EntryState_ENTRY_STATE_TIMED_OUT)
	type entries = []*pb.JournalEntry
	for name, each := range map[string]struct {
		entries     entries
		calls, want string
	}{
		"a shorter loop":          {entries{a, b, c}, "a restart", `count=2 waits="[b c]"`},
		"a restart at the top":    {entries{a}, "restart", "count=1 waits=[a]"},
		"moved into a First":      {entries{a}, "race", "count=1 waits=[a]"},
		"moved out of a First":    {entries{won}, "a", "count=1 waits=[race]"},
		"a whole replay":          {entries{a, b}, "a b restart", ""},
		"the next receive":        {entries{won, b}, "race b c", ""},
		"a removed receive":       {entries{a, b}, "b restart", ""},
		"receives without signal": {entries{lost, late}, "restart", ""},
		"another signal":          {entries{a}, "other", ""},
		"a sleep":                 {entries{a}, "sleep", ""},
	} {
		body := func(ctx context.Context) (any, error) {
			for call := range strings.FieldsSeq(each.calls) {
				switch call {
				case "restart":
					_ = Restart(ctx, nil)
				case "race":
					_, _ = First(ctx, call, Receive[struct{}](ctx, "pay").Named("a"), Sleep(ctx, "limit", time.Hour))
				case "other":
					_ = All(Receive[struct{}](ctx, call))
				case "sleep":
					_ = All(Sleep(ctx, call, time.Hour))
				default:
					_ = All(Receive[struct{}](ctx, "pay").Named(call))
				}
			}
			return nil, nil
		}
		var log bytes.Buffer
		var fake FakeAttempt
		host := loggingHost{&fakeHost{encoding: fake.codec()}, slog.New(slog.NewTextHandler(&log, nil))}
		attempt := &Attempt{run: newRunningAttempt(fake.lease(), 0, leaseTTLDefault), host: host}
		attempt.run.journal.Store(newJournal(attempt, each.entries))
		switch how := executeAlone(within(t), func(*Attempt) (stepFunc, error) { return body, nil }, attempt, nil); how.(type) {
		case suspended, restarted:
		default:
			t.Errorf("%s: %+v", name, how)
		}
		if got := log.String(); !strings.Contains(got, each.want) || strings.Count(got, "\n") != min(len(each.want), 1) {
			t.Errorf("%s: %q", name, got)
		}
	}
}
