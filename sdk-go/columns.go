package cronoq

import (
	"maps"

	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Converts leases, reports and results between rows and columns. Columns are several times cheaper for
// the server; the rest of the SDK sees rows only.

// grantedLease is a lease, with the maps that came in columns.
type grantedLease struct {
	message            *pb.Lease
	tags, traceContext mapCell
}

func leaseRow(message *pb.Lease) grantedLease { return grantedLease{message: message} }

// mapCell is one task's part of a MapColumn. Most handlers never read it, so it is no map yet.
type mapCell struct{ names, values []string }

// decode returns a new map of the entries, or a copy of the shared map if there are none.
func (c mapCell) decode(shared map[string]string) map[string]string {
	if len(c.names) == 0 {
		return maps.Clone(shared)
	}
	pairs := make(map[string]string, len(c.names))
	for index, name := range c.names {
		pairs[name] = c.values[index]
	}
	return pairs
}

func mapCells(column *pb.MapColumn) []mapCell {
	names, values := column.GetNames(), column.GetValues()
	return each(column.GetCounts(), func(count uint32) (next mapCell) {
		size := min(uint(count), uint(len(names)), uint(len(values)))
		next, names, values = mapCell{names[:size], values[:size]}, names[size:], values[size:]
		return next
	})
}

// unpackLeases skips incomplete rows; their leases expire at the server.
func unpackLeases(columns *pb.LeaseColumns) []grantedLease {
	count := min(len(columns.GetLeases()), len(columns.GetTaskIds()), len(columns.GetPayloads()))
	tags, traceContexts := mapCells(columns.GetTags()), mapCells(columns.GetTraceContexts())
	rows := make([]grantedLease, 0, count)
	for index := range count {
		shared := cell(columns.Shared, int(cell(columns.SharedIndexes, index)))
		if shared == nil {
			continue
		}
		row := proto.CloneOf(shared)
		row.Lease, row.TaskId = columns.Leases[index], columns.TaskIds[index]
		row.Payload, row.Key = columns.Payloads[index], cell(columns.Keys, index)
		row.Kind = or(cell(columns.Kinds, index), row.Kind)
		row.Priority = or(cell(columns.Priorities, index), row.Priority)
		if deadline := cell(columns.DeadlinesUnixNs, index); deadline != 0 {
			row.DeadlineUnixNs = &deadline
		}
		rows = append(rows, grantedLease{row, cell(tags, index), cell(traceContexts, index)})
	}
	return rows
}

// packReports merges each run of Completes of one content type.
func packReports(rows []*pb.Report) []*pb.Report {
	var packed []*pb.Report
	for len(rows) > 0 {
		run := &pb.CompleteColumns{ContentType: rows[0].GetComplete().GetContentType()}
		for _, row := range rows {
			done := row.GetComplete()
			if done == nil || done.GetContentType() != run.ContentType {
				break
			}
			run.Leases, run.Outputs = append(run.Leases, done.Lease), append(run.Outputs, done.Output)
		}
		next := rows[0]
		if len(run.Leases) > 1 {
			next = &pb.Report{Report: &pb.Report_Completes{Completes: run}}
		}
		packed, rows = append(packed, next), rows[max(len(run.Leases), 1):]
	}
	return packed
}

func unpackResults(message *pb.TaskResults) []*pb.TaskResult {
	rows := message.GetResults()
	for _, columns := range message.GetSucceeded() {
		for index, id := range columns.GetIds() {
			rows = append(rows, &pb.TaskResult{
				Id: id, Status: pb.TaskStatus_TASK_STATUS_SUCCEEDED, OutputAvailable: true,
				Output: cell(columns.GetOutputs(), index), ContentType: columns.GetContentType(),
			})
		}
	}
	return rows
}

// cell returns the zero value outside a column, which is what an omitted column means.
func cell[T any](column []T, index int) (value T) {
	if 0 <= index && index < len(column) {
		value = column[index]
	}
	return value
}
