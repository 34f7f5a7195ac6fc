package cronoq

import (
	"errors"
	"slices"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// The journal and the feeds of TryHandler.

// Recorded is an encoded step result or chunk that a handler wrote under [TryHandler].
type Recorded struct {
	// Content is the encoded value.
	Content []byte
	// ContentType is that of the content.
	ContentType string

	codec Codec
}

// Decode decodes the value into what into points to.
func (r Recorded) Decode(into any) error { return r.codec.Decode(r.Content, r.ContentType, into) }

// Won is the result of a [First] in FakeAttempt.Waits.
type Won struct {
	// Name is that of the wait that won.
	Name string
	// Result is that wait's.
	Result any
}

func (h *fakeHost) loadJournal(j *journal, results map[string]any, key func(string) entryKey) error {
	for name, result := range results {
		entry, err := h.entryOf(result)
		if err != nil {
			return payloadError(err)
		}
		j.entries[key(name)] = entry
	}
	return nil
}

func (h *fakeHost) entryOf(result any) (entry *pb.JournalEntry, err error) {
	entry = &pb.JournalEntry{State: pb.EntryState(EntryDone)}
	switch result := result.(type) {
	case Won:
		entry, err = h.entryOf(result.Result)
		entry.Name = result.Name
	case *codedError:
		entry, err = h.entryOf(result.cause)
		entry.Message += result.note
	case *StepFailedError:
		entry.State, entry.Message, entry.ErrorType = pb.EntryState(EntryFailed), result.Message, result.ErrorType
	case Recorded:
		entry.Content, entry.ContentType = slices.Clone(result.Content), result.ContentType
	case *SubtaskFailedError:
		entry.State, entry.Status = pb.EntryState(EntryFailed), pb.TaskStatus(or(result.Status, Failed))
		entry.TaskId, entry.Message, entry.SupersededBy = result.TaskID, result.Message, result.SupersededBy
	case error:
		entry.State, entry.Status = pb.EntryState(EntryFailed), pb.TaskStatus(Failed)
		entry.Message = result.Error()
		if errors.Is(result, ErrReceiveTimeout) {
			entry.State = pb.EntryState(EntryTimedOut)
		}
	default:
		entry.Content, entry.ContentType, err = encodeStepResult(h.encoding, result)
	}
	if failure, isError := result.(error); isError {
		entry.Failure = writeFailure(FailureOf(failure))
	}
	return entry, err
}

func (h *fakeHost) journalLimits() journalLimits {
	return journalLimits{version: protocolVersion, subtaskVersion: protocolVersion, maxBytes: defaultMaxMessageBytes - messageRoom}
}

func (h *fakeHost) stepFunction(_ string, given stepFunc) stepFunc { return given }

func (h *fakeHost) record(_ *runningAttempt, report recorded) {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch step := report.step; {
	case step.WillRetry:
	case step.Failure != nil:
		h.steps[step.Name] = attach(&StepFailedError{step.Name, *step.Failure, step.ErrorType}, readFailure(step.FailureInfo))
	case step.Compensation != nil:
		if h.compensations == nil {
			h.compensations = map[string]TaskSpec{}
		}
		h.compensations[step.Name] = readSpec(step.Compensation)
	default:
		h.steps[step.Name] = Recorded{step.Output, step.ContentType, h.encoding}
	}
	close(report.durable)
}

func (h *fakeHost) writeFeed(key feedKey, entry *pb.FeedEntry) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if key.kind == pb.Feed_FEED_LOG {
		h.lines = append(h.lines, string(entry.Content))
	} else {
		h.chunks = append(h.chunks, Recorded{entry.Content, entry.ContentType, h.encoding})
	}
}
