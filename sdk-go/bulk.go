package cronoq

import (
	"cmp"
	"context"
	"reflect"

	pb "github.com/cronoq/cronoq/sdk-go/internal/cronoqpb"
)

// BulkOptions bound one bulk call.
type BulkOptions struct {
	// Limit is the most tasks to change; 0 is all that match.
	Limit int
	// After: only tasks with a higher id.
	After uint64
	// DryRun counts, but changes nothing: Changed stays zero.
	DryRun bool
	// Force makes a BulkCancel skip compensations.
	Force bool
}

// Bulk applies an action to the tasks a filter finds. Without a limit it makes as many requests as
// it takes; with one it makes a single request, and the outcome's NextAfter says where to continue.
// After an error the outcome counts what was done before it.
//
// A nil or empty slice is no condition: a filter with only empty Keys selects every task.
func (c *Client) Bulk(
	ctx context.Context, action BulkAction, wanted TaskFilter, options BulkOptions,
) (BulkOutcome, error) {
	limit, err := countOf("bulk: limit", options.Limit)
	if err := cmp.Or(err, wanted.validate()); err != nil {
		return BulkOutcome{}, err
	}
	c.warnOfEmptySlices(ctx, wanted)
	request := &pb.BulkRequest{
		Filter: writeFilter(wanted), Action: pb.BulkAction(action),
		Limit: limit, After: options.After, DryRun: options.DryRun, Force: options.Force,
	}
	if wanted.isSearch() { // A server that would ignore the search sees no action, and refuses.
		request.Action, request.SearchAction = 0, request.Action
	}
	return sumPages(limit, options.After, func(after uint64) (*pb.BulkResponse, error) {
		request.After = after
		return call(ctx, c.caller, "bulk", c.caller.tasks.Bulk, request, options.DryRun)
	})
}

// warnOfEmptySlices logs each slice that is set but empty, since its caller may mean no task. A nil
// slice, an empty string and the zero time look unset, so it also logs a filter that has nothing else.
func (c *Client) warnOfEmptySlices(ctx context.Context, wanted TaskFilter) {
	if reflect.ValueOf(wanted).IsZero() {
		c.caller.options.Logger.WarnContext(ctx, "cronoq: the filter is empty, so this bulk change selects every task")
	}
	check := func(field string, isSet bool, length int) {
		if isSet && length == 0 {
			c.caller.options.Logger.WarnContext(ctx,
				"cronoq: an empty slice in the filter does not narrow this bulk change", "field", field)
		}
	}
	check("Pools", wanted.Pools != nil, len(wanted.Pools))
	check("Statuses", wanted.Statuses != nil, len(wanted.Statuses))
	check("Kinds", wanted.Kinds != nil, len(wanted.Kinds))
	check("Keys", wanted.Keys != nil, len(wanted.Keys))
	check("Tenants", wanted.Tenants != nil, len(wanted.Tenants))
}

// sumPages makes one request if there is a limit, and else as many as it takes.
func sumPages(limit uint32, after uint64, page func(after uint64) (*pb.BulkResponse, error)) (BulkOutcome, error) {
	var total BulkOutcome
	for {
		answer, err := page(after)
		if err != nil {
			return total, err
		}
		total.Matched += answer.GetMatched()
		total.Changed += answer.GetChanged()
		total.SkippedSubtasks += answer.GetSkippedSubtasks()
		total.Refused += answer.GetRefused()
		total.Unchanged += answer.GetUnchanged()
		total.RepeatedSteps += answer.GetRepeatedSteps()
		for cause, count := range answer.GetRefusedByCause() {
			if total.RefusedByCause == nil {
				total.RefusedByCause = map[string]uint64{}
			}
			total.RefusedByCause[cause] += count
		}
		total.Warnings = union(total.Warnings, answer.GetWarnings())
		total.NextAfter = answer.GetNextAfter()
		total.UnavailableShards = union(total.UnavailableShards, answer.GetUnavailableShards())
		if limit > 0 || total.NextAfter <= after {
			return total, nil
		}
		after = total.NextAfter
	}
}
