package cronoqtest

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/cronoq/cronoq/sdk-go"
	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
	"github.com/cronoq/cronoq/sdk-go/internal/inprocess"
)

// The journal of a task under RunTask, with the server's default limits.

const (
	maxJournalRows  = 10_000
	maxJournalBytes = 16 << 20
	rowsPerWait     = 2
	// A registered compensation reserves the rows that it will write if it runs.
	compensationReservedRows = 2
)

type journal struct {
	entries       []*pb.JournalEntry
	tried         []string
	compensations []Subtask
	rows, bytes   int
	reservedRows  int
}

// copyContents protects raw bytes, which a handler gets without a copy and may change.
func copyContents(entries []*pb.JournalEntry) []*pb.JournalEntry {
	for index, entry := range entries {
		if len(entry.Content) > 0 && entry.ContentType != "application/json" {
			entries[index] = proto.CloneOf(entry)
		}
	}
	return entries
}

// grow takes room in the journal, or fails the task.
func (d *driver) grow(rows, bytes int) bool {
	d.journal.rows, d.journal.bytes = d.journal.rows+rows, d.journal.bytes+bytes
	switch {
	case d.journal.rows+d.journal.reservedRows > maxJournalRows:
		d.end(cronoq.Failed, fmt.Sprintf("the journal is full: more than %d rows (max_journal_rows)", maxJournalRows))
	case d.journal.bytes > maxJournalBytes:
		d.end(cronoq.Failed, fmt.Sprintf("the journal is full: more than %d bytes (max_journal_bytes)", maxJournalBytes))
	}
	return d.Status == 0
}

// record adds a step or a compensation, and reports whether the task continues.
func (d *driver) record(record *pb.StepRecord) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	entry := &pb.JournalEntry{
		Name: record.Name, Kind: pb.EntryKind_ENTRY_KIND_STEP, State: pb.EntryState_ENTRY_STATE_DONE,
		Content: record.Output, ContentType: record.ContentType, Message: record.GetFailure(),
		ErrorType: record.ErrorType, Tries: record.Tries, Generation: uint32(len(d.Restarts)),
		Before: record.Before, Failure: record.FailureInfo, Attempt: d.attempt,
	}
	switch spec := record.Compensation; {
	case spec != nil:
		d.journal.reservedRows += compensationReservedRows
		if !d.admitSubtask(record.Name, spec, record.KindDefaults) || !d.grow(1, len(spec.Payload)) {
			return false
		}
		entry.Kind, entry.State = pb.EntryKind_ENTRY_KIND_COMPENSATION, pb.EntryState_ENTRY_STATE_OPEN
		d.journal.compensations = append(d.journal.compensations, d.subtask(record.Name, spec))
	case !d.grow(1, len(entry.Content)+len(entry.Message)):
		return false
	case record.WillRetry:
		entry.State = pb.EntryState_ENTRY_STATE_OPEN
	case record.Failure != nil:
		entry.State = pb.EntryState_ENTRY_STATE_FAILED
	}
	if record.Tries > 1 {
		d.journal.entries = slices.DeleteFunc(d.journal.entries, func(tried *pb.JournalEntry) bool {
			return tried.Kind == entry.Kind && tried.Name == entry.Name
		})
	}
	d.journal.entries = append(d.journal.entries, entry)
	d.budget.hasProgress = d.budget.hasProgress || !record.WillRetry
	return true
}

// admitSubtask fails the task for a spec that no subtask may have.
func (d *driver) admitSubtask(name string, spec *pb.TaskSpec, kindDefaults bool) bool {
	if problem := subtaskProblem(spec, kindDefaults); problem != "" {
		d.end(cronoq.Failed, fmt.Sprintf("subtask %q: %s", name, problem))
	}
	return d.Status == 0
}

func (d *driver) subtask(name string, spec *pb.TaskSpec) Subtask {
	return Subtask{name, inprocess.ReadSpec(spec).(cronoq.TaskSpec), d.value(spec.Payload, spec.ContentType)}
}
