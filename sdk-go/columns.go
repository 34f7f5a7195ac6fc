package cronoq

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// Converts between rows and columns at the edge of the wire. Columns are several times cheaper for the
// server; the rest of the SDK sees rows only.

// submitMany is the SubmitMany call, in columns where that pays.
func (c *caller) submitMany(
	ctx context.Context, request *pb.SubmitManyRequest, options ...grpc.CallOption,
) (*pb.SubmitManyResponse, error) {
	answer, err := c.submitColumns(ctx, request.GetTasks(), false, options)
	if answer == nil && err == nil {
		return c.tasks.SubmitMany(ctx, request, options...)
	}
	outcomes := make([]*pb.SubmitOutcome, len(answer.GetIds()))
	for index, row := range unpackSubmitted(answer) {
		outcomes[index] = &pb.SubmitOutcome{Outcome: &pb.SubmitOutcome_Response{Response: row}}
	}
	for _, refused := range answer.GetErrors() {
		if outcome := cell(outcomes, int(refused.GetIndex())); outcome != nil {
			outcome.Outcome = &pb.SubmitOutcome_Error{Error: refused.GetStatus()}
		}
	}
	return &pb.SubmitManyResponse{Outcomes: outcomes}, err
}

// submitBatch is the SubmitBatch call, in columns where that pays.
func (c *caller) submitBatch(
	ctx context.Context, request *pb.SubmitBatchRequest, options ...grpc.CallOption,
) (*pb.SubmitBatchResponse, error) {
	answer, err := c.submitColumns(ctx, request.GetTasks(), true, options)
	if answer == nil && err == nil {
		return c.tasks.SubmitBatch(ctx, request, options...)
	}
	return &pb.SubmitBatchResponse{Tasks: unpackSubmitted(answer)}, err
}

// submitColumns returns neither answer nor error if the tasks have to be sent as rows.
func (c *caller) submitColumns(
	ctx context.Context, tasks []*pb.TaskSpec, isAtomic bool, options []grpc.CallOption,
) (*pb.SubmitColumnsResponse, error) {
	if len(tasks) < 2 || c.lacksColumns.Load() {
		return nil, nil
	}
	request := packTasks(tasks)
	if len(request.GetSpecs()) == len(tasks) {
		return nil, nil
	}
	request.Atomic = isAtomic
	answer, err := c.tasks.SubmitColumns(ctx, request, options...)
	if status.Code(err) == codes.Unimplemented {
		c.lacksColumns.Store(true)
		return nil, nil
	}
	return answer, err
}

// packTasks needs exclusive access to the tasks, and leaves them as they were.
func packTasks(tasks []*pb.TaskSpec) *pb.SubmitColumnsRequest {
	request := &pb.SubmitColumnsRequest{}
	indexes, hasKeys := map[string]uint32{}, false
	var shared []byte
	for _, task := range tasks {
		payload, key := task.Payload, task.Key
		task.Payload, task.Key = nil, ""
		// writeSpec has refused what cannot be marshalled.
		shared, _ = proto.MarshalOptions{Deterministic: true}.MarshalAppend(shared[:0], task)
		index, isKnown := indexes[string(shared)]
		if !isKnown {
			index = uint32(len(request.Specs))
			indexes[string(shared)] = index
			request.Specs = append(request.Specs, proto.CloneOf(task))
		}
		task.Payload, task.Key = payload, key
		request.SpecIndexes = append(request.SpecIndexes, index)
		request.Payloads = append(request.Payloads, payload)
		request.Keys = append(request.Keys, key)
		hasKeys = hasKeys || key != ""
	}
	if len(request.Specs) == 1 {
		request.SpecIndexes = nil
	}
	if !hasKeys {
		request.Keys = nil
	}
	return request
}

func unpackSubmitted(answer *pb.SubmitColumnsResponse) []*pb.SubmitResponse {
	rows := make([]*pb.SubmitResponse, len(answer.GetIds()))
	for index, id := range answer.GetIds() {
		rows[index] = &pb.SubmitResponse{Id: id}
	}
	for _, index := range answer.GetDuplicates() {
		if row := cell(rows, int(index)); row != nil {
			row.Duplicate = true
		}
	}
	return rows
}

// unpackLeases skips incomplete rows; their leases expire at the server.
func unpackLeases(columns *pb.LeaseColumns) []*pb.Lease {
	count := min(len(columns.GetLeases()), len(columns.GetTaskIds()), len(columns.GetPayloads()))
	rows := make([]*pb.Lease, 0, count)
	for index := range count {
		if shared := cell(columns.Shared, int(cell(columns.SharedIndexes, index))); shared != nil {
			row := proto.CloneOf(shared)
			row.Lease, row.TaskId = columns.Leases[index], columns.TaskIds[index]
			row.Payload, row.Key = columns.Payloads[index], cell(columns.Keys, index)
			rows = append(rows, row)
		}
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
